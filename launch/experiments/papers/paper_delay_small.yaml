# A small version of paper_delay: one slow node stalls all-reduce and D-PSGD, but hardly affects AD-PSGD.
#   decentral sweep paper_delay_small --simulated
nodes: 16
rounds: 100
evaluate_every: 4
duration_s: 1.25
evaluate_every_s: 0.05
batch_size: 8
seeds: [0, 1, 2]
target: 0.93
target_model: merged
diagnostics: []

data: digits
model: {name: mlp, hidden: [32]}
optimizer: {lr: 0.2}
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
