# Four processes learn Python's help texts over emulated uplinks, of which one is slow.
#   decentral speedup unequal_links
# A 16-bit model takes 33 steps over the slow uplink, like 40 M parameters over 20 Mbit/s with steps of 1 s.
# Each method's settings were chosen by trials at seeds 7 to 10, of which Streaming DiLoCo had the most.
nodes: 4
budget_s: 2.16                                # per method and seed
rounds: 120                                   # the steps that fit without communication
least_gradient_s: 0.018                       # so that four nodes do not wait for two cores
evaluate_every_s: 1.08
batch_size: 4
seeds: [0, 1, 2, 3, 4, 5]                     # a significant difference needs at least six
metric: loss
limit: true
diagnostics: []

data: {name: pydoc-topics, context: 32, test_fraction: 0.002}     # more text than a run can memorize
model: next_character:Perceptron
optimizer: {name: adam, lr: 0.045, betas: [0.9, 0.99], fused: true, schedule: {name: linear, warmup: 10}}

algorithm:
  name: streaming
  outer_momentum: auto
  budget: 1                                   # communication may use a whole core, since steps sleep
  fragment: 4200                              # fewer messages, for two cores
topology: auto
baselines:
  - label: DDP
    algorithm: {name: ddp, compression: bf16}
    optimizer: {name: adam, lr: 0.03, betas: [0.9, 0.99], fused: true, schedule: linear}
  - label: Streaming DiLoCo
    algorithm: {name: streaming-diloco, bits: 2, outer_lr: 1, outer_momentum: 0.55, budget: 1, fragment: 2100}
    topology: complete
    optimizer: {name: adam, lr: 0.024, betas: [0, 0.99], fused: true, schedule: {name: linear, warmup: 10}}
  - label: tree-allreduce
    algorithm: {name: tree-allreduce, bits: 1, every: 3}
    topology: complete
    optimizer: {name: adam, lr: 0.045, betas: [0.9, 0.99], fused: true, schedule: {name: linear, warmup: 10}}
  - algorithm: allreduce                      # a single node with all samples and no communication
    nodes: 1
    optimizer: {name: adam, lr: 0.03, betas: [0.9, 0.99], fused: true, schedule: {name: linear, warmup: 10}}

transport:
  emulate: {rates: [2800kbit, 2800kbit, 2800kbit, 450kbit], latencies: 2ms}
