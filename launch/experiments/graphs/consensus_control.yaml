# Consensus control on a ring: in all phases of training, only in the first, only in the later ones, and in none.
#   decentral speedup consensus_control --simulated
# The data is non-IID, and the learning rate drops twice. Each run's metrics.jsonl has the cost of the extra gossip
# steps, under `control`.
nodes: 16
rounds: 400
batch_size: 16
evaluate_every: 20
seeds: [0, 1, 2]
target: 0.9

data: digits
partition: {name: dirichlet, alpha: 0.1}
model: {name: mlp, hidden: [64]}
optimizer: {lr: 0.05, momentum: 0.9, nesterov: true, schedule: {name: step, at: [200, 300]}}

algorithm: dsgd
topology: ring
compare:
  - algorithm: {name: consensus-control, of: dsgd, target: 3, relative: true}
    label: controlled
  - algorithm: {name: consensus-control, of: dsgd, target: 3, relative: true, phases: [{start: 200, target: null}]}
    label: controlled until the rate drops
  - algorithm: {name: consensus-control, of: dsgd, target: null, relative: true, phases: [{start: 200, target: 3}]}
    label: controlled once it has dropped
baselines:
  - algorithm: allreduce
