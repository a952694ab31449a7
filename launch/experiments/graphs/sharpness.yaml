# Does gossip end in flatter minima than all-reduce?
# Small batches, then 8 times larger ones at 8 times the learning rate:
#
#   decentral speedup sharpness --simulated --out runs/sharpness/small
#   decentral speedup sharpness --simulated --out runs/sharpness/large -s batch_size=32 -s optimizer.lr=0.8
#
# Each report draws tr H, the sharpness of the averaged model, and tr(H Xi), half of which gossip adds to the loss.
nodes: 16
rounds: 600
batch_size: 4
evaluate_every: 200
seeds: [0, 1, 2]
diagnostics: [sharpness]

data: digits
model: {name: mlp, hidden: [32]}
optimizer: {lr: 0.1}

# The order of Zhu et al. 2023: the step follows the mixing, so that the models differ by all of their last steps.
algorithm: {name: dsgd, order: adapt-while-communicate}
topology: ring
baselines:
  - algorithm: allreduce
