# Growing batch sizes against a fixed one: D-SGD on a ring, in virtual time.
#   decentral speedup batch_sizes --simulated --tune
# A message takes 5 ms, and the gradient of 4 samples 1 ms.
nodes: 4
rounds: 200
batch_size: 4
evaluate_every: 5
seeds: [0, 1, 2]
target: 0.93                                  # accuracy that every node's own model must reach
diagnostics: []
data: digits
partition: {name: dirichlet, alpha: 1.0}
model: {name: mlp, hidden: [32]}
optimizer: {lr: 0.3}
tune: {lr: [0.03, 0.1, 0.3, 1, 3]}
clock: {gradient_s: 0.001, latency_s: 0.005}
algorithm: dsgd
topology: ring
adaptive_batch: none
compare:
  - {label: divebatch, adaptive_batch: {name: divebatch, delta: 0.2, max_size: 64}}
  - {label: norm test, adaptive_batch: {name: norm-test, eta: 1, every: 5, max_size: 64}}
  - {label: agreed, adaptive_batch: {name: norm-test, eta: 1, every: 5, max_size: 64, agree_every: 10}}
  - label: agreed, rate follows
    adaptive_batch: {name: norm-test, eta: 1, every: 5, max_size: 64, agree_every: 10}
    optimizer: {lr: 0.1, batch_scaling: auto}
baselines: []
