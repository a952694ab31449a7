# Six nodes with three different models learn from each other's predictions, compared with training alone.
#   decentral speedup distillation --simulated
nodes: 6
rounds: 600
batch_size: 32
evaluate_every: 100
seeds: [0, 1, 2]
data: mnist-5k
unlabeled: 1000                               # of the 4,000 training images; no method sees their labels
partition: {name: dirichlet, alpha: 0.5}
model:                                        # two nodes each
  - linear
  - {name: mlp, hidden: [64]}
  - {name: mlp, hidden: [128, 64]}
optimizer: {lr: 0.05}
algorithm: {name: trust-distillation, batch_size: 64}
topology: complete
compare:
  - {algorithm: {name: trust-distillation, batch_size: 64, trust: uniform}}
  - {topology: ring}
  - {label: feddf, algorithm: {name: feddf, batch_size: 64}}
baselines:
  - {label: fedavg within each model, algorithm: {name: feddf, steps: 0}}
  - {algorithm: alone}
