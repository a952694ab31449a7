# Four hosts on slow links: gossip against centralized training, with the same compression and local steps.
#   decentral speedup slow_links --netlab 4 --rate 100mbit
# The model has 1.1 million parameters. Each method has its own learning rate, found by `--tune`.
nodes: 4
rounds: 80
batch_size: 32
evaluate_every: 8                             # models are averaged for it over the same links
seeds: [0, 1, 2, 3, 4, 5]
target: 0.91                                  # accuracy that every node's own model must reach
diagnostics: []
data: mnist-5k
model: {name: mlp, hidden: [1024, 256]}
optimizer: {lr: 0.05, momentum: 0.9}
algorithm: {name: dsgd, order: adapt-while-communicate, compression: bf16, every: 4}
topology: {name: ring, schedule: matchings}   # one partner per round
baselines:
  - algorithm: {name: ddp, compression: low-rank, rank: 8}
  - algorithm: {name: fedavg, compression: bf16, every: 4}
    optimizer: {lr: 0.1, momentum: 0.9}
  - label: tree-allreduce
    algorithm: {name: tree-allreduce, bits: 1}
    topology: complete
    optimizer: {lr: 0.1, momentum: 0.9}
  - {algorithm: allreduce, nodes: 1, optimizer: {lr: 0.0333, momentum: 0.9}}    # one node with all samples
transport: {timeout_s: 120}
