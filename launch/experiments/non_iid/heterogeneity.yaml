# Eleven decentralized methods, each with its own learning rate, on non-IID digits.
# One comparison for each graph and alpha, from 10 (nearly IID) to 0.1 (few classes per node); then one joint table:
#
#   for alpha in 10 1 0.1; do for graph in ring:16 davis:32; do
#     decentral speedup heterogeneity --simulated --tune --out runs/heterogeneity/${graph%:*}-$alpha \
#       -s partition.alpha=$alpha -s topology=${graph%:*} -s nodes=${graph#*:}
#   done; done
#   decentral report runs/heterogeneity/*/
#
# About 80 minutes on one core in all: 12 methods, 7 learning rates and 3 seeds, six times.
# Two loops in parallel use two cores.
nodes: 16
rounds: 240
batch_size: 16
evaluate_every: 80
seeds: [0, 1, 2]
diagnostics: []

data: digits
partition: {name: dirichlet, alpha: 0.1, min_samples: 1}
model: {name: cnn, channels: 8}              # two convolutions with GroupNorm
tune: {lr: [0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1]}

algorithm: dsgd
topology: ring
compare:
  - {label: DSGDm-N, optimizer: {momentum: 0.9, nesterov: true}}
  - {label: DAdam, optimizer: {name: torch.optim.Adam}}
  - {label: QG-DSGDm-N, algorithm: qg-dsgdm}
  - {label: QG-DAdam, algorithm: {name: qg-dadam, variant: sum}}
  - {label: DecentLaM, algorithm: decentlam}
  - {label: SlowMo, algorithm: {name: slowmo, every: 12}, optimizer: {momentum: 0.9, nesterov: true}}
  - {label: gradient tracking, algorithm: gradient-tracking}
  - {label: momentum tracking, algorithm: momentum-tracking}
  - {label: Exact Diffusion, algorithm: exact-diffusion}
  - {label: GUT, algorithm: gut}
baselines:
  - {label: all-reduce, algorithm: allreduce}
  - {label: all-reduce with momentum, algorithm: allreduce, optimizer: {momentum: 0.9, nesterov: true}}
