# Does it help to align hidden units when models are averaged only rarely? All nodes start from one model.
#   decentral speedup weight_matching --simulated
nodes: 4
rounds: 600
evaluate_every: 200
seeds: [0, 1, 2]
diagnostics: []

data: digits
partition: {name: dirichlet, alpha: 1.0}
model: {name: mlp, hidden: [32, 32]}
optimizer: {name: torch.optim.Adam, lr: 0.01}

algorithm: {name: dsgd, every: 200}
topology: ring
compare:
  - {label: dsgd matched, weight_matching: mixing}
  - {label: never mixed, algorithm: {name: dsgd, every: 1000}}
  - {label: never mixed matched, algorithm: {name: dsgd, every: 1000}, weight_matching: evaluation}
baselines:
  - algorithm: {name: fedavg, every: 200}
  - {label: fedavg matched, algorithm: {name: fedavg, every: 200}, weight_matching: mixing}
