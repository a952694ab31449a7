# One slow link: a 16-bit model takes 100 steps over the last node's uplink, and 4 over the others. Text task.
#   apt install dict-gcide
#   decentral speedup situation_one_slow_link_text --simulated --tune
nodes: 8
rounds: 1000
budget_s: 10                                  # the time of 1,000 steps
evaluate_every_s: 2.5
seeds: [1, 2, 3, 4, 5, 6]
limit: true
metric: loss
diagnostics: []
tune: {trials: 8, seed: 0, validation: 0.002, only: {streaming auto: [lr]}}

batch_size: 4
data: {name: gcide, context: 16}
model: streaming_transformer:OneLayer
optimizer: {name: adamw, lr: 0.02, betas: [0.9, 0.99], weight_decay: 0.05, schedule: {name: linear, warmup: 50}}
clock:
  rate_bit_s: null
  all_reduce: fastest
  latency_s: 0
  rates: [6490kbit, 6490kbit, 6490kbit, 6490kbit, 6490kbit, 6490kbit, 6490kbit, 259kbit]

algorithm: {name: streaming, outer_momentum: auto}
topology: auto
compare:
  - label: pairs
    algorithm: {name: streaming, outer_momentum: auto, groups: edges, bits: auto}
    topology: hypercube
baselines:                                    # with the initial settings of their tuning
  - label: DDP
    algorithm: {name: allreduce, compression: bf16}
  - label: local SGD
    algorithm: {name: fedavg, every: 200, compression: bf16}
  - label: DiLoCo
    algorithm: {name: diloco, every: 200, outer_lr: 1, outer_momentum: 0.6, compression: bf16}
    optimizer: {name: adamw, lr: 0.012, betas: [0, 0.99], weight_decay: 0.05, schedule: {name: linear, warmup: 50}}
  - label: Streaming DiLoCo
    algorithm: {name: streaming-diloco, bits: auto, outer_lr: 1.5, outer_momentum: 0.7}
    topology: complete
    optimizer: {name: adamw, lr: 0.006, betas: [0, 0.99], weight_decay: 0.05, schedule: {name: linear, warmup: 50}}
  - label: FedBuff
    algorithm: {name: fedbuff, every: 32, buffer: 3, compression: bf16}
    topology: star
  - label: SparseLoCo
    algorithm: {name: sparseloco, every: 30, by_senders: true, consensus_step: 1, compression: {name: top-k, fraction: 0.025, values: sign}}
    topology: complete
    optimizer: {name: adamw, lr: 0.006, betas: [0.9, 0.99], weight_decay: 0.05, schedule: {name: linear, warmup: 50}}
  - label: PowerSGD
    algorithm: {name: powersgd, rank: 2, every: 1, compression: bf16}
  - label: two levels
    algorithm: {name: streaming, outer_momentum: auto, bits: auto, groups: [[0, 1, 2, 3, 4, 5, 6], [6, 7]]}
    topology: complete
  - label: slow nodes left out
    algorithm: {name: streaming, outer_momentum: auto, bits: auto}
    topology: complete
    nodes: 7
  - label: tree-allreduce
    algorithm: {name: tree-allreduce, bits: 1, every: 4}
    topology: complete
    optimizer: {name: adamw, lr: 0.03, betas: [0.9, 0.99], weight_decay: 0.05, schedule: {name: linear, warmup: 50}}
  - label: DDP, accumulating
    algorithm: {name: allreduce, every: 12, compression: bf16}
    optimizer: {name: adamw, lr: 0.03, betas: [0.9, 0.99], weight_decay: 0.05, schedule: {name: linear, warmup: 50}}
  - label: one node
    algorithm: allreduce
    nodes: 1
    optimizer: {name: adamw, lr: 0.01, betas: [0.9, 0.99], weight_decay: 0.05, schedule: {name: linear, warmup: 50}}
