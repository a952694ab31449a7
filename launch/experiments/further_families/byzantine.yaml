# Two of ten nodes are Byzantine: plain gossip and seven robust aggregation rules, on the complete graph.
#   decentral speedup byzantine --simulated
# The same rules against every attack, also on a dumbbell and on a ring with chords, in one table:
#   python -m decentral.experiment.benchmarks.byzantine
nodes: 10
rounds: 60
batch_size: 16
evaluate_every: 10
seeds: [0, 1, 2]
target: 0.85

data: digits
partition: {name: dirichlet, alpha: 1.0}
model: {name: mlp, hidden: [16]}
optimizer: {lr: 1.0}
topology: complete

algorithm: {name: monna, f: 2, momentum: 0.9, attack: {name: dissensus, nodes: [2, 7]}}
baselines: []
# Their optimizer takes the same steps as MoNNA's momentum, so that only the rule differs.
compare:
  - label: mean
    optimizer: {lr: 0.1, momentum: 0.9}
    algorithm:
      name: robust
      of: dsgd
      aggregation: mean
      attack: {name: dissensus, nodes: [2, 7]}
  - label: clipping
    optimizer: {lr: 0.1, momentum: 0.9}
    algorithm:
      name: robust
      of: dsgd
      aggregation: {name: clipping, f: 2}
      attack: {name: dissensus, nodes: [2, 7]}
  - label: trimmed-mean
    optimizer: {lr: 0.1, momentum: 0.9}
    algorithm:
      name: robust
      of: dsgd
      aggregation: {name: trimmed-mean, f: 2}
      attack: {name: dissensus, nodes: [2, 7]}
  - label: geometric-median
    optimizer: {lr: 0.1, momentum: 0.9}
    algorithm:
      name: robust
      of: dsgd
      aggregation: {name: geometric-median, f: 2}
      attack: {name: dissensus, nodes: [2, 7]}
  - label: krum
    optimizer: {lr: 0.1, momentum: 0.9}
    algorithm:
      name: robust
      of: dsgd
      aggregation: {name: krum, f: 2}
      attack: {name: dissensus, nodes: [2, 7]}
  - label: multi-krum
    optimizer: {lr: 0.1, momentum: 0.9}
    algorithm:
      name: robust
      of: dsgd
      aggregation: {name: multi-krum, f: 2}
      attack: {name: dissensus, nodes: [2, 7]}
  - label: bucketing
    optimizer: {lr: 0.1, momentum: 0.9}
    algorithm:
      name: robust
      of: dsgd
      aggregation: {name: trimmed-mean, f: 2, bucket_size: 2}
      attack: {name: dissensus, nodes: [2, 7]}
