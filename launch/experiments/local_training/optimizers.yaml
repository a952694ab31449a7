# Local optimizers under D-SGD, on a ring of eight nodes that each have few classes of digits.
#   decentral speedup optimizers --simulated
# Each has the learning rate that `--tune` finds; other options are not tuned.
nodes: 8
rounds: 150
batch_size: 16
evaluate_every: 25
seeds: [0, 1, 2]
diagnostics: []
data: digits
partition: {name: dirichlet, alpha: 0.1}
model: {name: mlp, hidden: [32]}
tune: {lr: [0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1, 3, 10]}
algorithm: dsgd
topology: ring
optimizer: {name: sgd, lr: 1}
compare:
  - {label: momentum, optimizer: {name: sgd, lr: 0.3, momentum: 0.9}}
  - {label: adamw, optimizer: {name: adamw, lr: 0.1}}
  - {label: adabelief, optimizer: {name: adabelief, lr: 0.03}}
  - {label: diffgrad, optimizer: {name: diffgrad, lr: 0.3}}
  - {label: lookahead, optimizer: {name: lookahead, lr: 0.3, of: {name: sgd, momentum: 0.9}}}
  - {label: multilayer-lookahead, optimizer: {name: multilayer-lookahead, lr: 0.3, of: {name: sgd, momentum: 0.9}}}
  - {label: rotational-sgd, optimizer: {name: rotational-sgd, lr: 0.03, weight_decay: 0.03}}
  - {label: rotational-adamw, optimizer: {name: rotational-adamw, lr: 0.001, weight_decay: 1}}
  - {label: rotational-lion, optimizer: {name: rotational-lion, lr: 0.003, weight_decay: 1}}
  - {label: frugal, optimizer: {name: frugal, lr: 0.3, every: 50}}
  - {label: m-fac, optimizer: {name: m-fac, lr: 0.3, history: 32, damping: 0.1}}
  - {label: adagrad-norm, optimizer: {name: adagrad-norm, lr: 3}}
  - {label: muon, optimizer: {name: muon, lr: 0.1}}
baselines: []
