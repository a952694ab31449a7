# Quasi-global momentum with one bit per element, against CHOCO-SGD at equal bytes, on nodes with few classes each.
#   decentral speedup skewed_compressed --simulated --tune
# `--tune` chooses the learning rates; each compressed method runs with two consensus steps.
nodes: 8
rounds: 160
batch_size: 16
evaluate_every: 40
seeds: [0, 1, 2, 3, 4, 5]
target: 0.95                                  # with a target, `--tune` looks at the worst node
diagnostics: []
data: digits
partition: {name: dirichlet, alpha: 0.1}
model: {name: mlp, hidden: [32]}
optimizer: {lr: 0.2}
tune: {lr: [0.02, 0.06, 0.2, 0.6, 2]}
topology: ring
algorithm: {name: qg-dsgdm, compression: sign, consensus_step: 1}
compare:
  - algorithm: {name: qg-dsgdm, compression: sign, consensus_step: 0.5}
  - algorithm: {name: choco, compression: sign, consensus_step: 1}
  - algorithm: {name: choco, compression: sign, consensus_step: 0.5}
  - algorithm: {name: choco, compression: sign, consensus_step: 1}
    optimizer: {lr: 0.06, momentum: 0.9, nesterov: true}
  - algorithm: {name: choco, compression: sign, consensus_step: 0.5}
    optimizer: {lr: 0.06, momentum: 0.9, nesterov: true}
  - algorithm: qg-dsgdm
baselines: []
