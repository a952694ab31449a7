# Fast equal links: a 16-bit model takes 1/50 of a step over each uplink.
#   apt install dataset-fashion-mnist
#   decentral speedup situation_fast_links --simulated --tune
nodes: 8
rounds: 1000
budget_s: 10                                  # the time of 1,000 steps
evaluate_every_s: 2.5
seeds: [1, 2, 3, 4, 5, 6]
limit: true
metric: loss
diagnostics: []
tune: {trials: 8, seed: 0, validation: 0.2, only: {streaming auto: [lr]}}

batch_size: 16
data: {name: fashion-mnist, size: 14}
model: {name: mlp, hidden: [64, 48]}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, schedule: {name: linear, warmup: 50}}
clock:
  rate_bit_s: null
  all_reduce: fastest
  latency_s: 0
  node_rate_bit_s: 1297440000

algorithm: {name: streaming, outer_momentum: auto}
topology: auto
compare:
  - label: pairs
    algorithm: {name: streaming, groups: edges, bits: auto, outer_momentum: 0.8}
    topology: hypercube
baselines:                                    # with the initial settings of their tuning
  - label: DDP
    algorithm: {name: allreduce, compression: bf16}
  - label: local SGD
    algorithm: {name: fedavg, every: 3, compression: bf16}
  - label: DiLoCo
    algorithm: {name: diloco, every: 3, outer_lr: 1, outer_momentum: 0.8, compression: bf16}
    optimizer: {name: sgd, lr: 0.22, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: Streaming DiLoCo
    algorithm: {name: streaming-diloco, bits: auto, outer_lr: 1, outer_momentum: 0.8}
    topology: complete
    optimizer: {name: sgd, lr: 0.2, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: FedBuff
    algorithm: {name: fedbuff, every: 4, buffer: 4, compression: bf16}
    topology: star
    optimizer: {name: sgd, lr: 0.4, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: tree-allreduce
    algorithm: {name: tree-allreduce, bits: 8, every: 1}
    topology: complete
    optimizer: {name: sgd, lr: 0.15, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: DDP, accumulating
    algorithm: {name: allreduce, every: 2, compression: bf16}
    optimizer: {name: sgd, lr: 0.15, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: one node
    algorithm: allreduce
    nodes: 1
    optimizer: {name: sgd, lr: 0.03, momentum: 0.9, schedule: {name: linear, warmup: 50}}
