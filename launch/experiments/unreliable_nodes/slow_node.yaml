# One of eight nodes is ten times slower, in virtual time: an asynchronous method against centralized training.
#   decentral speedup slow_node --simulated
# Each node has a 1 Gbit/s uplink. With `fedbuff`, all other nodes share the parameter server's uplink.
nodes: 8
rounds: 60
duration_s: 8                                 # of the asynchronous methods
batch_size: 32
evaluate_every: 4
evaluate_every_s: 0.4
seeds: [0, 1, 2, 3, 4, 5]
target: 0.91                                  # accuracy that every node's own model must reach
diagnostics: []
data: mnist-5k
model: {name: mlp, hidden: [1024, 256]}
optimizer: {lr: 0.2}
tune: {lr: [0.025, 0.05, 0.1, 0.2, 0.4, 0.8]}
clock:
  gradient_s: 0.02
  latency_s: 0.0005
  node_rate_bit_s: 1.0e+9
  all_reduce: fastest
  stragglers: [{node: 3, slowdown: 10}]
algorithm: ad-psgd
topology: ring
baselines:
  - {algorithm: {name: fedbuff, every: 16, buffer: 3}, topology: star}
  - {algorithm: {name: allreduce, compression: bf16}, optimizer: {lr: 0.1, momentum: 0.9}}
  - {algorithm: {name: fedavg, compression: bf16, every: 4}, optimizer: {lr: 0.1, momentum: 0.9}}
