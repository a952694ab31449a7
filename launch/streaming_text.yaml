# Eight nodes train a transformer of one layer on an English dictionary, over lines on which a model takes 8 steps.
#   apt install dict-gcide
#   decentral simulate streaming_text
nodes: 8
rounds: 1000
batch_size: 4                                 # windows of 16 characters
evaluate_every: 1000
diagnostics: []

data: {name: gcide, context: 16}
model: streaming_transformer:OneLayer
optimizer:                                    # the best for all-reduce
  name: torch.optim.AdamW
  lr: 0.02
  betas: [0.9, 0.99]
  weight_decay: 0.05
  fused: true
  schedule: {name: linear, warmup: 50}

algorithm: {name: allreduce, compression: bf16}
topology: complete
clock:
  gradient_s: 0.01
  latency_s: 0
  rate_bit_s: null
  node_rate_bit_s: 3187200                    # 15,936 parameters of 16 bits in 8 steps
