# Eight cloud regions (Yuan et al. 2022), scaled to the communication ratio of a billion parameters and 1 s steps.
#   apt install dataset-fashion-mnist
#   decentral speedup situation_cloud_regions --simulated --tune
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
  rates:
    - [3244kbit, 1281kbit, 1784kbit, 848kbit, 746kbit, 681kbit, 655kbit, 782kbit]
    - [null, 3244kbit, 1816kbit, 850kbit, 811kbit, 1881kbit, 1654kbit, 1703kbit]
    - [null, null, 3244kbit, 1126kbit, 858kbit, 1703kbit, 1296kbit, 1849kbit]
    - [null, null, null, 3244kbit, 1784kbit, 594kbit, 584kbit, 754kbit]
    - [null, null, null, null, 3244kbit, 555kbit, 581kbit, 543kbit]
    - [null, null, null, null, null, 3244kbit, 1849kbit, 1768kbit]
    - [null, null, null, null, null, null, 3244kbit, 1752kbit]
    - [null, null, null, null, null, null, null, 3244kbit]
  latencies:
    - [null, 0.335ms, 0.245ms, 0.48ms, 0.62ms, 0.68ms, 0.715ms, 0.62ms]
    - [null, null, 0.055ms, 0.715ms, 0.86ms, 0.38ms, 0.45ms, 0.335ms]
    - [null, null, null, 0.65ms, 0.795ms, 0.43ms, 0.495ms, 0.385ms]
    - [null, null, null, null, 0.17ms, 1.05ms, 1.11ms, 0.995ms]
    - [null, null, null, null, null, 1.19ms, 1.17ms, 1.14ms]
    - [null, null, null, null, null, null, 0.07ms, 0.06ms]
    - [null, null, null, null, null, null, null, 0.12ms]
    - [null, null, null, null, null, null, null, null]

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
    algorithm: {name: fedavg, every: 24, compression: bf16}
    optimizer: {name: sgd, lr: 0.06, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: DiLoCo
    algorithm: {name: diloco, every: 24, outer_lr: 1, outer_momentum: 0.8, compression: bf16}
    optimizer: {name: sgd, lr: 0.22, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: Streaming DiLoCo
    algorithm: {name: streaming-diloco, bits: auto, outer_lr: 1, outer_momentum: 0.8}
    topology: complete
    optimizer: {name: sgd, lr: 0.2, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: FedBuff
    algorithm: {name: fedbuff, every: 40, buffer: 4, discount: false, compression: bf16}
    topology: star
    optimizer: {name: sgd, lr: 0.06, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: two levels
    algorithm: {name: streaming, outer_momentum: auto, bits: auto, groups: [[0, 1, 2], [3, 4], [5, 6, 7], [0, 1, 2, 3, 4, 5, 6, 7]]}
    topology: complete
  - label: tree-allreduce
    algorithm: {name: tree-allreduce, bits: 1, every: 1}
    topology: complete
    optimizer: {name: sgd, lr: 0.15, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: DDP, accumulating
    algorithm: {name: allreduce, every: 3, compression: bf16}
    optimizer: {name: sgd, lr: 0.225, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: one node
    algorithm: allreduce
    nodes: 1
    optimizer: {name: sgd, lr: 0.03, momentum: 0.9, schedule: {name: linear, warmup: 50}}
