# Quasi-global momentum: ResNet-20 on non-IID CIFAR-10, as in Lin et al. 2021 (arXiv:2102.04761).
#   decentral sweep paper_momentum --simulated -s device=cuda -s data.root=$PWD/cifar-10-batches-py
# The settings are those of the authors' code. Its example uses this learning rate at alpha 1; add --tune to tune it
# for each method and alpha. paper_momentum_small.yaml shows the effect in minutes.
nodes: 16
rounds: 300 epochs
evaluate_every: 10 epochs
batch_size: 32
seeds: [0, 1, 2]
diagnostics: []

data: {name: cifar10, root: cifar-10-batches-py}
partition: {name: dirichlet-grouped, alpha: 0.1}
sweep:
  partition.alpha: [10, 1, 0.1]
augment: {crop: 4, flip: true}
model: {name: resnet20, norm: evo}
optimizer:
  lr: 0.8
  momentum: 0.9
  nesterov: true
  weight_decay: 0.0001
  schedule: {name: step, at: [150 epochs, 225 epochs], warmup: 5 epochs, warmup_from: 0.1}
tune: {lr: [0.1, 0.2, 0.4, 0.8, 1.6]}

label: QG-DSGDm-N
algorithm: {name: qg-dsgdm, rescale: false}
topology: ring
compare:
  - {label: DSGDm-N, algorithm: dsgd}
  - label: DSGD
    algorithm: dsgd
    optimizer:
      lr: 0.8
      weight_decay: 0.0001
      schedule: {name: step, at: [150 epochs, 225 epochs], warmup: 5 epochs, warmup_from: 0.1}
baselines:
  - algorithm: allreduce
