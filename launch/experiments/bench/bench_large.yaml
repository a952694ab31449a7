# The cost of `streaming` with a large model, for `decentral bench large`, which supplies model, data and optimizer.
nodes: 2
rounds: 100
data: digits
model: linear
transport: gloo
topology: auto
algorithm: {name: streaming, keep_optimizer: true, outer_momentum: 0.8}
compare:
  - algorithm: {name: streaming, keep_optimizer: true, outer_momentum: 0.8, bits: 8}
baselines: []
