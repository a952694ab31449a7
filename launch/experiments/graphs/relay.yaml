# Gossip on a ring, push-sum on a time-varying directed graph, and models relayed along trees, on 16 nodes.
#   decentral speedup relay --simulated
# Each node has few classes of digits.
nodes: 16
rounds: 400
batch_size: 16
evaluate_every: 10
seeds: [0, 1, 2]
target: 0.9

data: digits
partition: {name: shards, per_node: 2}
model: {name: mlp, hidden: [64]}
optimizer: {name: torch.optim.SGD, lr: 0.2}

algorithm: sgp
topology: one_peer_exponential
compare:
  - {label: SGP one round late, algorithm: {name: sgp, delay: 1}}
  - {label: SGP on a star, topology: {name: star, weights: column-stochastic}}
  - {label: D-SGD on a ring, algorithm: dsgd, topology: ring}
  - {label: RelaySGD on a path, algorithm: relay-sgd, topology: path}
  - {label: RelaySGD on a tree, algorithm: relay-sgd, topology: tree}
  - label: RelaySGD on two trees
    algorithm: {name: relay-sgd, trees: 2}
    topology: {name: double_binary_trees, apart: true}
baselines:
  - algorithm: allreduce
