# What does a smaller deployed model cost? Pruning, with dense and with masked gossip; a narrow core; low rank.
#
#   decentral speedup sparsity --simulated --tune
nodes: 8
rounds: 300
batch_size: 16
evaluate_every: 100
seeds: [0, 1, 2]
diagnostics: []

data: digits
partition: {name: dirichlet, alpha: 0.5}
model: {name: mlp, hidden: [64]}
optimizer: {lr: 0.1, momentum: 0.9, schedule: cosine}
tune: {lr: [0.01, 0.03, 0.1, 0.3, 1.0], seed: 0}

algorithm: dsgd
topology: ring
compare:
  - {label: dpf, sparsity: dpf}
  - {label: dpf masked, sparsity: {name: dpf, gossip: mask}}
  - {label: dpf every 16, sparsity: {name: dpf, every: 16}}
  # The first mask, which prunes nothing, stays in place to the end.
  - {label: pruned afterwards, sparsity: {name: dpf, ramp: 1, every: 1000000}}
  - {label: core, sparsity: {name: core, width: 0.25}}
  - {label: trp, sparsity: {name: trp, energy: 0.95, exclude: 3}}
baselines: []
