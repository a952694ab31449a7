# Speed-up against delay: one slow node among 16, as in Lian, Zhang, Zhang and Liu 2018 (arXiv:1710.06952) for AD-PSGD.
#   decentral sweep paper_delay --simulated -s device=cuda -s data.root=$PWD/cifar-10-batches-py
# The paper times real GPUs; here a step takes 12.5 ms of virtual time, and AD-PSGD runs as long as 164 epochs take
# without a slow node. The authors publish no code, and these settings have not been checked against the paper's
# text. paper_delay_small.yaml shows the effect in minutes.
nodes: 16
rounds: 164 epochs
evaluate_every: 4 epochs
duration_s: 200
evaluate_every_s: 5
batch_size: 32
seeds: [0, 1, 2]
target: 0.9
target_model: merged
diagnostics: []

data: {name: cifar10, root: cifar-10-batches-py}
augment: {crop: 4, flip: true}
model: {name: resnet20, norm: batch}
optimizer: {lr: 0.1, momentum: 0.9, weight_decay: 0.0001, schedule: {name: step, at: [81 epochs, 122 epochs]}}
clock: {gradient_s: 0.0125, rate_bit_s: 1.0e+11, latency_s: 0.00001}
stragglers: [{node: 0, slowdown: 10}]
sweep:
  stragglers.0.slowdown: [1.01, 2, 10, 100]

label: AD-PSGD
algorithm: ad-psgd
topology: ring
compare:
  - {label: D-PSGD, algorithm: {name: dsgd, order: adapt-while-communicate}}
baselines:
  - algorithm: allreduce
