# D-SGD across graphs: the experiment of Vogels, Hendrikx and Jaggi 2022 (arXiv:2206.03093) on Fashion-MNIST.
#   decentral sweep paper_graphs --simulated -s device=cuda
# The settings are those of the authors' code. Its nodes all sample from the whole training set, whereas here each has
# a random 64th. Its grid of learning rates is twice as fine, and it evaluates a moving average of one node's models.
# paper_graphs_small.yaml shows the effect in minutes.
nodes: 64
rounds: 25 epochs
evaluate_every: 5 epochs
batch_size: 16
seeds: [1]
diagnostics: [objective]

data: fashion-mnist
model: {name: mlp, hidden: [5000]}
order: with-replacement
optimizer: {lr: 0.0625}
sweep:
  optimizer.lr: [0.0002, 0.0005, 0.001, 0.002, 0.0039, 0.0078, 0.0156, 0.0312, 0.0625, 0.125, 0.25, 0.5, 1.0]

algorithm: dsgd
topology: ring
compare:
  - topology: binary_tree
  - topology: star
  - topology: torus
  - topology: hypercube
  - topology: two_cliques
  - topology: one_peer_exponential
baselines:
  - algorithm: allreduce
  - {algorithm: allreduce, nodes: 1}
