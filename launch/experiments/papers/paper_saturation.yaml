# Speed-up saturates with batch size and with delay, as in Stich, Mohtashami and Jaggi 2021 (arXiv:2103.02351).
#   decentral sweep paper_saturation --simulated --tune
# The paper explains both points of saturation by one parameter of the data, which `decentral explain --noise` estimates.
# We have read only its abstract, so the problems and all settings are ours.
# One node runs SGD. A delay of 15 steps represents 16 asynchronous workers, and a batch of 16 as many synchronous ones.
nodes: 1
rounds: 1000
batch_size: 1
seeds: [0, 1, 2, 3, 4]
diagnostics: []
vectorize: false

data: {name: quadratic_problems:draw_noisy_problem, features: 16}
model: {name: quadratic_problems:ZeroLinear, features: 16}
metric: {name: loss, target: 0.0001}
order: with-replacement
optimizer: {lr: 0.026}
tune: {trials: 6}

label: SGD
algorithm: {name: delayed-dsgd, of: gradients, delay: 0}
topology: complete
baselines: []
sweep:
  problem:
    - {case: 4 features, data.features: 4, model.features: 4}
    - {case: 16 features}
    - {case: 64 features, data.features: 64, model.features: 64}
    - {case: MLP on digits, data: digits, model: {name: mlp, hidden: [32]}, metric.target: 0.7}
  parallelism:                                # the search for a cell's learning rate begins at its `optimizer.lr`
    - {case: serial, rounds: 1000, evaluate_every: 5, optimizer.lr: 0.026}
    - {case: batch 4, batch_size: 4, rounds: 260, evaluate_every: 2, optimizer.lr: 0.1}
    - {case: batch 16, batch_size: 16, rounds: 80, evaluate_every: 1, optimizer.lr: 0.25}
    - {case: batch 48, batch_size: 48, rounds: 40, evaluate_every: 1, optimizer.lr: 0.4}
    - {case: batch 144, batch_size: 144, rounds: 25, evaluate_every: 1, optimizer.lr: 0.45}
    - {case: delay 3, algorithm.delay: 3, rounds: 1000, evaluate_every: 5, optimizer.lr: 0.024}
    - {case: delay 15, algorithm.delay: 15, rounds: 1100, evaluate_every: 10, optimizer.lr: 0.012}
    - {case: delay 47, algorithm.delay: 47, rounds: 1500, evaluate_every: 25, optimizer.lr: 0.005}
    - {case: delay 143, algorithm.delay: 143, rounds: 3200, evaluate_every: 50, optimizer.lr: 0.002}
