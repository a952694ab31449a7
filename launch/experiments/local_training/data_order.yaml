# The order in which nodes visit their samples, under D-SGD on a ring with non-IID data.
#   decentral speedup data_order --simulated
# `--tune` finds the same learning rate for all orders, in the middle of the grid.
nodes: 8
rounds: 200
batch_size: 8
evaluate_every: 50
seeds: [0, 1, 2]
diagnostics: []
data: digits
partition: {name: dirichlet, alpha: 0.3}
model: {name: mlp, hidden: [64]}
optimizer: {lr: 0.8, schedule: linear}
tune: {lr: [0.2, 0.4, 0.8, 1.6, 3.2]}
algorithm: dsgd
topology: ring
order: random-reshuffling
compare:
  - {order: single-shuffle}
  - {order: curriculum}
  - {order: anti-curriculum}
  - {order: default}
baselines:
  - {order: with-replacement}
