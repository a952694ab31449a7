# A small version of paper_momentum: the more the nodes' classes differ, the more quasi-global momentum gains.
#   decentral sweep paper_momentum_small --simulated
# Each of the three decentralized methods uses the best of three or four learning rates at alpha 0.1, with other seeds.
nodes: 32
rounds: 15 epochs
evaluate_every: 15 epochs
batch_size: 8
seeds: [0, 1, 2]
diagnostics: []

data: mnist-5k
partition: {name: dirichlet-grouped, alpha: 0.1}
sweep:
  partition.alpha: [10, 1, 0.1]
model: {name: mlp, hidden: [32, 32]}
optimizer:
  lr: 0.1
  momentum: 0.9
  nesterov: true
  weight_decay: 0.0001
  schedule: {name: step, at: [7.5 epochs, 11.25 epochs], warmup: 1 epoch, warmup_from: 0.01}

label: QG-DSGDm-N
algorithm: {name: qg-dsgdm, rescale: false}
topology: ring
compare:
  - label: DSGDm-N
    algorithm: dsgd
    optimizer:
      lr: 0.05
      momentum: 0.9
      nesterov: true
      weight_decay: 0.0001
      schedule: {name: step, at: [7.5 epochs, 11.25 epochs], warmup: 1 epoch, warmup_from: 0.01}
  - label: DSGD
    algorithm: dsgd
    optimizer:
      lr: 0.2
      weight_decay: 0.0001
      schedule: {name: step, at: [7.5 epochs, 11.25 epochs], warmup: 1 epoch, warmup_from: 0.01}
baselines:
  - algorithm: allreduce
