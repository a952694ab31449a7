# ResNet-20 learns Fashion-MNIST on a ring of 16 nodes.
#   decentral simulate resnet20
# It needs `apt install dataset-fashion-mnist`, and a quarter of an hour on one core, of which a third goes into
# evaluating every node's model. paper_momentum.yaml has the same model on CIFAR-10.
nodes: 16
rounds: 1.5 epochs
evaluate_every: 1.5 epochs
batch_size: 16
diagnostics: []

data: fashion-mnist
augment: {crop: 2, flip: true}
model: {name: resnet20, norm: batch}
optimizer:
  lr: 0.2
  momentum: 0.9
  nesterov: true
  weight_decay: 0.0001
  schedule: {name: cosine, warmup: 0.1 epochs, warmup_from: 0.02}

algorithm: dsgd
topology: ring
baselines:
  - algorithm: allreduce
