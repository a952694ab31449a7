# Per-image differential privacy on four nodes: DP-SGD, private gradient descent and DIFF2 at the same budget.
#   decentral speedup privacy --simulated
# The noise is secret, so no two runs are equal.
# The learning rates and clipping norms of the first three private methods are the best of 8, 8 and 18 settings at
# another seed; the last three use half of those learning rates.
nodes: 4
rounds: 100
batch_size: 64                                # of dp-sgd, on average; diff2 takes all samples
evaluate_every: 20
seeds: [0, 1, 2, 3, 4]
data: {name: digits, standardize_by: test}    # statistics of the training images would void epsilon
model: linear
optimizer: {lr: 0.25}
algorithm: {name: dp-sgd, epsilon: 3, clip: 4}
topology: complete
compare:
  - {label: dp-gd, algorithm: {name: diff2, epsilon: 3, clip: 4, restart_every: 1}, optimizer: {lr: 0.125}}
  - {algorithm: {name: diff2, epsilon: 3}, optimizer: {lr: 0.5}}
  - {label: diff2 authors, algorithm: {name: diff2, epsilon: 3, calibration: authors}, optimizer: {lr: 0.5}}
  - {label: dp-sgd untrusting, algorithm: {name: dp-sgd, epsilon: 3, clip: 4, trust: nobody}, optimizer: {lr: 0.125}}
  - {label: dp-sgd at 1, algorithm: {name: dp-sgd, epsilon: 1, clip: 4}, optimizer: {lr: 0.125}}
  - {label: diff2 at 1, algorithm: {name: diff2, epsilon: 1}, optimizer: {lr: 0.25}}
baselines:
  - {algorithm: allreduce}
