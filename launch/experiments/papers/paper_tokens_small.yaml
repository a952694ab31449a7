# A small version of paper_tokens: the more self-repellent a walk is, the closer it gets to the optimum.
#   decentral speedup paper_tokens_small --simulated
# A step uses all samples of its node, so the walk is the only noise, as in the paper.
nodes: 34
rounds: 10                                    # 2,000 visits
evaluate_every: 1
batch_size: 1500
seeds: [0, 1, 2, 3, 4, 5, 6, 7, 8]
dtype: float64
diagnostics: [objective]

data: digits
partition: {name: shards, per_node: 1}
model: linear
optimizer: {lr: 1, weight_decay: 1}

# The step size decays as t^-0.9, and the weight of a visit as t^-0.8. With `route: letters`, only
# the node that holds the token computes its next hop, which is faster in a simulation; the walk is the same.
label: alpha 0
algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 0, visits: 200}
topology: karate
compare:
  - {label: alpha 1, algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 1, visits: 200}}
  - {label: alpha 5, algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 5, visits: 200}}
  - {label: alpha 20, algorithm: {name: sa-srrw, decay: 0.9, route: letters, alpha: 20, visits: 200}}
baselines: []
