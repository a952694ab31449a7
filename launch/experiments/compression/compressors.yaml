# What each compressor costs and saves: CHOCO-SGD with each of them, and D-SGD, on a ring of 8.
#   decentral speedup compressors
# Each compressor's consensus step size is tuned before the run; `decentral check compressors` prints them.
nodes: 8
rounds: 600
batch_size: 32
evaluate_every: 20
seeds: [0, 1, 2]
target: 0.95
diagnostics: []
data: digits
model: {name: mlp, hidden: [128, 128]}
optimizer: {lr: 0.05, momentum: 0.9}
topology: ring
algorithm: dsgd
compare:
  - {label: none, algorithm: {name: choco, compression: none}}
  - {label: bf16, algorithm: {name: choco, compression: bf16}}
  - {label: int8, algorithm: {name: choco, compression: int8}}
  - {label: natural, algorithm: {name: choco, compression: natural}}
  - {label: qsgd 4 bits, algorithm: {name: choco, compression: {name: qsgd, bits: 4, unbiased: false}}}
  - {label: qsgd 2 bits, algorithm: {name: choco, compression: {name: qsgd, bits: 2, unbiased: false}}}
  - {label: sign, algorithm: {name: choco, compression: sign}}
  - {label: top-10 %, algorithm: {name: choco, compression: {name: top-k, fraction: 0.1}}}
  - {label: top-1 %, algorithm: {name: choco, compression: top-k}}
  - {label: top-1 % int8, algorithm: {name: choco, compression: {name: top-k, values: int8}}}
  - {label: threshold 1 %, algorithm: {name: choco, compression: threshold}}
  - {label: block-top-k 1 of 128, algorithm: {name: choco, compression: block-top-k}}
  - {label: random 10 %, algorithm: {name: choco, compression: {name: random-k, fraction: 0.1}}}
  - {label: sketch 10 %, algorithm: {name: choco, compression: {name: sketch, fraction: 0.1}}}
  - {label: rank 1, algorithm: {name: choco, compression: low-rank}}
  - {label: PowerGossip rank 1, algorithm: power-gossip}
baselines:
  - algorithm: allreduce
  - {label: all-reduce bf16, algorithm: {name: allreduce, compression: bf16}}
  - {label: EF14 top-1 %, algorithm: {name: ef14, compression: top-k}}
