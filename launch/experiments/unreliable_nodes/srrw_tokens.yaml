# A model that walks over a ring by SA-SRRW.
#   decentral speedup srrw_tokens --simulated
# Each node has one digit or two. alpha goes from 0, which is a plain random walk, to 20. A plain walk lingers on one
# side of the ring, and forgets the other digits; a self-repellent one goes around. The step size is constant, since
# the paper's decay is too fast here. The report also shows how alpha affects scalars that walk the graph,
# compared with theory.
nodes: 34
rounds: 2                                     # 480 visits
batch_size: 32
evaluate_every: 1
seeds: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19]
diagnostics: []

data: digits
partition: {name: shards, per_node: 1}        # sorted by label, and cut into as many parts as there are nodes
model: {name: mlp, hidden: [16]}
optimizer: {lr: 0.1}

algorithm: {name: sa-srrw, alpha: 0, visits: 240, decay: 0, gamma_decay: 0.5}
topology: ring
compare:
  - algorithm: {name: sa-srrw, alpha: 1, visits: 240, decay: 0, gamma_decay: 0.5}
  - algorithm: {name: sa-srrw, alpha: 5, visits: 240, decay: 0, gamma_decay: 0.5}
  - algorithm: {name: sa-srrw, alpha: 10, visits: 240, decay: 0, gamma_decay: 0.5}
  - algorithm: {name: sa-srrw, alpha: 20, visits: 240, decay: 0, gamma_decay: 0.5}
baselines: []
