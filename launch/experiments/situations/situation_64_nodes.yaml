# 64 nodes: a 16-bit model takes 100 steps over each uplink.
#   apt install dataset-fashion-mnist
#   decentral speedup situation_64_nodes --simulated --tune
nodes: 64
rounds: 1000
budget_s: 10                                  # the time of 1,000 steps
evaluate_every_s: 2.5
seeds: [1, 2, 3, 4, 5, 6]
limit: true
metric: loss
diagnostics: []
tune: {trials: 8, seed: 0, validation: 0.2, only: {streaming auto: [lr]}}

batch_size: 4
data: {name: fashion-mnist, size: 14}
model: {name: mlp, hidden: [256, 52]}
optimizer: {name: sgd, lr: 0.1, momentum: 0.9, schedule: {name: linear, warmup: 50}}
clock:
  rate_bit_s: null
  all_reduce: fastest
  latency_s: 0
  rates: [1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit, 1030kbit]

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
    algorithm: {name: fedavg, every: 200, compression: bf16}
    optimizer: {name: sgd, lr: 0.06, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: DiLoCo
    algorithm: {name: diloco, every: 200, outer_lr: 1, outer_momentum: 0.6, compression: bf16}
    optimizer: {name: sgd, lr: 0.3, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: Streaming DiLoCo
    algorithm: {name: streaming-diloco, bits: 2, outer_lr: 1, outer_momentum: 0.8}
    topology: complete
    optimizer: {name: sgd, lr: 0.1, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: FedBuff
    algorithm: {name: fedbuff, every: 200, buffer: 32, discount: false, compression: bf16}
    topology: star
    optimizer: {name: sgd, lr: 0.06, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: SparseLoCo
    algorithm: {name: sparseloco, every: 60, by_senders: true, consensus_step: 1, compression: {name: top-k, fraction: 0.005, values: sign}}
    topology: complete
    optimizer: {name: sgd, lr: 0.15, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: PowerSGD
    algorithm: {name: powersgd, rank: 2, every: 1, compression: bf16}
  - label: two levels
    algorithm: {name: streaming, bits: auto, outer_momentum: 0.8, groups: [[0, 1, 2, 3, 4, 5, 6, 7], [8, 9, 10, 11, 12, 13, 14, 15], [16, 17, 18, 19, 20, 21, 22, 23], [24, 25, 26, 27, 28, 29, 30, 31], [32, 33, 34, 35, 36, 37, 38, 39], [40, 41, 42, 43, 44, 45, 46, 47], [48, 49, 50, 51, 52, 53, 54, 55], [56, 57, 58, 59, 60, 61, 62, 63], [0, 8, 16, 24, 32, 40, 48, 56], [1, 9, 17, 25, 33, 41, 49, 57], [2, 10, 18, 26, 34, 42, 50, 58], [3, 11, 19, 27, 35, 43, 51, 59], [4, 12, 20, 28, 36, 44, 52, 60], [5, 13, 21, 29, 37, 45, 53, 61], [6, 14, 22, 30, 38, 46, 54, 62], [7, 15, 23, 31, 39, 47, 55, 63]]}
    topology: complete
  - label: tree-allreduce
    algorithm: {name: tree-allreduce, bits: 1, every: 4}
    topology: complete
    optimizer: {name: sgd, lr: 0.338, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: DDP, accumulating
    algorithm: {name: allreduce, every: 4, compression: bf16}
    optimizer: {name: sgd, lr: 1.14, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: one node
    algorithm: allreduce
    nodes: 1
    optimizer: {name: sgd, lr: 0.03, momentum: 0.9, schedule: {name: linear, warmup: 50}}
