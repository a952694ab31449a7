# A small version of paper_choco: sending 1 % of the elements, CHOCO-SGD converges nearly as fast as D-SGD.
#   decentral speedup paper_choco_small --simulated
nodes: 9
rounds: 12 epochs
evaluate_every: 0.5 epochs
batch_size: 1
seeds: [1, 2, 3]
diagnostics: [objective]
vectorize: true

data: digits
model: linear
optimizer: {lr: 0.2, weight_decay: 0.03, schedule: {name: inverse, offset: 150}}

label: D-SGD
algorithm: dsgd
topology: ring
# The authors' code mixes the public copies from before the step, which is not the default order.
compare:
  - label: CHOCO, top 1 %
    algorithm:
      name: choco
      order: adapt-while-communicate
      consensus_step: 0.04
      compression: {name: top-k, fraction: 0.01}
  - label: CHOCO, random 1 %
    algorithm:
      name: choco
      order: adapt-while-communicate
      consensus_step: 0.01
      compression: {name: random-k, fraction: 0.01, shared: false}
  - label: CHOCO, QSGD of 16 levels
    algorithm:
      name: choco
      order: adapt-while-communicate
      consensus_step: 0.34
      compression: {name: qsgd, levels: 16, unbiased: false}
baselines:
  - algorithm: allreduce
