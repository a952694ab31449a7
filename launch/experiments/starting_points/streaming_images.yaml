# Eight nodes train an MLP on Fashion-MNIST; sending the model over an uplink takes 8 steps.
#   apt install dataset-fashion-mnist
#   decentral simulate streaming_images
nodes: 8
rounds: 1000
batch_size: 16
evaluate_every: 1000
diagnostics: []

data: {name: fashion-mnist, size: 14}
model: {name: mlp, hidden: [96, 96]}
optimizer:                                    # the best for all-reduce
  name: torch.optim.SGD
  lr: 0.113
  momentum: 0.9
  schedule: {name: linear, warmup: 50}

algorithm: {name: allreduce, compression: bf16}
topology: complete
clock:
  gradient_s: 0.01
  latency_s: 0
  rate_bit_s: null
  node_rate_bit_s: 5838800                    # 29,194 parameters of 16 bits in 8 steps
