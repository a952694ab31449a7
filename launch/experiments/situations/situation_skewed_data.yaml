# Non-IID data: each node has few classes. A 16-bit model takes 8 steps over each uplink.
#   apt install dataset-fashion-mnist
#   decentral speedup situation_skewed_data --simulated --tune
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
partition: {name: dirichlet, alpha: 0.1}
optimizer: {name: sgd, lr: 0.06, momentum: 0.9, schedule: {name: linear, warmup: 50}}
clock:
  rate_bit_s: null
  all_reduce: fastest
  latency_s: 0
  rates: [3240kbit, 3240kbit, 3240kbit, 3240kbit, 3240kbit, 3240kbit, 3240kbit, 3240kbit]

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
    optimizer: {name: sgd, lr: 0.036, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: DiLoCo
    algorithm: {name: diloco, every: 24, outer_lr: 1, outer_momentum: 0.8, compression: bf16}
    optimizer: {name: sgd, lr: 0.132, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: Streaming DiLoCo
    algorithm: {name: streaming-diloco, bits: auto, outer_lr: 1, outer_momentum: 0.8}
    topology: complete
    optimizer: {name: sgd, lr: 0.12, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: FedBuff
    algorithm: {name: fedbuff, every: 40, buffer: 4, discount: false, compression: bf16}
    topology: star
    optimizer: {name: sgd, lr: 0.036, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: SparseLoCo
    algorithm: {name: sparseloco, every: 4, outer_lr: 0.667, by_senders: true, consensus_step: 1, compression: {name: top-k, fraction: 0.025, values: sign}}
    topology: complete
    optimizer: {name: sgd, lr: 0.3, momentum: 0, schedule: {name: linear, warmup: 50}}
  - label: PowerSGD
    algorithm: {name: powersgd, rank: 2, every: 1, compression: bf16}
  - label: tree-allreduce
    algorithm: {name: tree-allreduce, bits: 1, every: 1}
    topology: complete
    optimizer: {name: sgd, lr: 0.09, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: DDP, accumulating
    algorithm: {name: allreduce, every: 4, compression: bf16}
    optimizer: {name: sgd, lr: 0.304, momentum: 0.9, schedule: {name: linear, warmup: 50}}
  - label: one node
    algorithm: allreduce
    nodes: 1
    optimizer: {name: sgd, lr: 0.03, momentum: 0.9, schedule: {name: linear, warmup: 50}}
