# Non-IID data on equal slow links: each node has few classes, and a 16-bit model takes 100 steps over each uplink.
#   apt install dataset-fashion-mnist
#   decentral speedup skewed_slow_links --simulated --tune
nodes: 8
rounds: 1000
budget_s: 10                                  # the time of 1,000 steps
evaluate_every_s: 2.5
seeds: [1, 2, 3, 4, 5, 6]
limit: true
metric: loss
diagnostics: []
tune: {trials: 8, seed: 0, validation: 0.2, only: {streaming auto: [lr], 16 bits: [lr, outer_momentum, outer_lr]}}

batch_size: 16
data: {name: fashion-mnist, size: 14}
model: {name: mlp, hidden: [64, 48]}
partition: {name: dirichlet, alpha: 0.1}
optimizer: {name: sgd, lr: 0.06, momentum: 0.9, schedule: {name: linear, warmup: 50}}
clock:
  rate_bit_s: null
  all_reduce: fastest
  latency_s: 0
  rates: [259kbit, 259kbit, 259kbit, 259kbit, 259kbit, 259kbit, 259kbit, 259kbit]

algorithm: {name: streaming, outer_momentum: 0.8}
topology: auto
baselines:
  - label: 16 bits                            # Streaming DiLoCo, with its default of 16 bits and with fewer
    algorithm: {name: streaming-diloco, outer_lr: 1, outer_momentum: 0.6}
    topology: complete
    optimizer: {name: sgd, lr: 0.12, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: few bits
    algorithm: {name: streaming-diloco, bits: auto, outer_lr: 1, outer_momentum: 0.8}
    topology: complete
    optimizer: {name: sgd, lr: 0.12, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: tree-allreduce
    algorithm: {name: tree-allreduce, bits: 1, every: 4}
    topology: complete
    optimizer: {name: sgd, lr: 0.2, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - algorithm: allreduce                      # a single node with all samples and no communication
    nodes: 1
    optimizer: {name: sgd, lr: 0.03, momentum: 0.9, schedule: {name: linear, warmup: 50}}
