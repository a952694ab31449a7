# A small version of paper_graphs: better connected graphs allow larger learning rates, whatever their spectral gap.
#   decentral sweep paper_graphs_small --simulated
nodes: 32
rounds: 150
evaluate_every: 150
batch_size: 1
seeds: [0, 1, 2]
diagnostics: [objective]

data: digits
model: {name: mlp, hidden: [64]}
optimizer: {lr: 0.1}
sweep:
  optimizer.lr: [0.025, 0.05, 0.1, 0.2, 0.4, 0.8]

algorithm: dsgd
topology: ring
compare:
  - topology: star
  - topology: hypercube
  - topology: two_cliques
baselines:
  - algorithm: allreduce
  - {algorithm: allreduce, nodes: 1}
