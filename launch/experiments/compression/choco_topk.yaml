# CHOCO-SGD that sends 1 % of the elements, against uncompressed D-SGD, on a ring of 8.
#   decentral speedup choco_topk
# The consensus step is larger than what `auto` finds for gossip alone, 0.038: gradients pull models together too.
# Values are sent in bfloat16 and indices in 9 bits each, so a message has a hundredth of a model's bytes or less.
nodes: 8
rounds: 1200
batch_size: 32
evaluate_every: 20
seeds: [0, 1, 2]
target: 0.95
data: digits
model: {name: mlp, hidden: [128, 128]}
optimizer: {lr: 0.1}
topology: ring
algorithm: {name: choco, consensus_step: 0.1, compression: {name: top-k, fraction: 0.01, values: bf16}}
compare:
  - algorithm: dsgd
  - algorithm:
      name: choco
      order: adapt-while-communicate
      consensus_step: 0.1
      compression: {name: top-k, fraction: 0.01, values: bf16}
baselines:
  - algorithm: allreduce
  - algorithm: {name: ef14, compression: {name: top-k, fraction: 0.01, values: bf16}}
