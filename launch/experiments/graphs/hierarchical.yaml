# Hosts of several GPUs each: the ranks of a host average gradients, and hosts mix models on a ring.
#   decentral train hierarchical --nproc 4                        # two groups of two on one machine, no GPU needed
#   torchrun --nnodes 8 --nproc-per-node 8 ... -m decentral train hierarchical -s nodes=64 -s algorithm.group=8
name: hierarchical
nodes: 4
rounds: 200
batch_size: 16
evaluate_every: 20
device: auto
data: digits
partition: {name: dirichlet, alpha: 1.0}
model: {name: mlp, hidden: [64]}
optimizer: {lr: 0.1, momentum: 0.9}
topology: ring
algorithm: {name: hierarchical, group: 2, between: slices, order: adapt-while-communicate}
