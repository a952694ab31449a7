# Six graphs of 16 simulated nodes that hold two classes of digits each.
#   decentral speedup topologies --simulated
# The report orders the graphs by rounds to the target; `decentral topology rank --nodes 16` predicts the order.
nodes: 16
rounds: 600
batch_size: 16
evaluate_every: 10
seeds: [0, 1, 2]
target: 0.9

data: digits
partition: {name: shards, per_node: 2}
model: {name: mlp, hidden: [64]}
optimizer: {name: torch.optim.SGD, lr: 0.05}

algorithm: {name: dsgd, order: adapt-then-combine}
topology: ring
compare:
  - topology: star
  - topology: two_cliques
  - topology: torus
  - topology: hypercube
  - topology: one_peer_exponential
baselines:
  - algorithm: allreduce
