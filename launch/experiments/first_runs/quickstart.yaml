# Four processes learn handwritten digits by gossip, compared with centralized training.
#   decentral speedup quickstart
nodes: 4
rounds: 150
batch_size: 32
evaluate_every: 10
seeds: [0, 1, 2, 3, 4, 5]                     # a significant difference needs at least six
target: 0.95                                  # accuracy that every node's own model must reach

data: digits                                  # 1,797 images, bundled with scikit-learn
partition: {name: dirichlet, alpha: 1.0}      # nodes hold different mixtures of the ten classes
model: {name: mlp, hidden: [64]}
optimizer: {name: torch.optim.SGD, lr: 0.1, momentum: 0.9}

algorithm: {name: dsgd, order: adapt-then-combine}
topology: ring
compare:                                      # each entry overrides the sections it names
  - topology: exponential                     # with four nodes, the complete graph
  - algorithm: {name: dsgd, order: adapt-while-communicate}
  - algorithm: {name: dsgd, every: 4}
baselines:                                    # centralized training: the same samples on the same nodes
  - algorithm: ddp
  - algorithm: {name: fedavg, every: 4}       # local SGD

transport: {timeout_s: 60}
