# Bucketing on non-IID data: twenty nodes have one class of digits each, and two mimic an honest one.
#   decentral speedup bucketing --simulated
nodes: 20
rounds: 150
batch_size: 16
evaluate_every: 50
seeds: [0, 1, 2]
diagnostics: []

data: digits
partition: {name: shards, per_node: 1}
model: {name: mlp, hidden: [16]}
optimizer: {lr: 0.03, momentum: 0.9}
topology: complete

algorithm: {name: robust, of: dsgd, aggregation: {name: krum, f: 2}, attack: {name: mimic, nodes: [2, 7]}}
compare:
  - label: with buckets
    algorithm: {name: robust, of: dsgd, aggregation: {name: krum, f: 2, bucket_size: 2}, attack: {name: mimic, nodes: [2, 7]}}
baselines: []
