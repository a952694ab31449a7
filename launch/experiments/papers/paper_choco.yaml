# CHOCO-SGD: logistic regression on epsilon, as in Koloskova, Stich and Jaggi 2019 (arXiv:1902.00340).
#   decentral speedup paper_choco --simulated -s data.file=$PWD/epsilon_normalized.bz2
# The file is in the LIBSVM collection. The settings are those of the authors' code: with m = 400,000 samples and
# d = 2,000 features, the regularization is 1/m, and the learning rate 0.1 m / (t + d). For their second split,
# add -s 'partition={name: shards, per_node: 1}'. paper_choco_small.yaml shows the effect in minutes.
nodes: 9
rounds: 10 epochs
evaluate_every: 0.1 epochs
batch_size: 1
seeds: [1, 2, 3, 4, 5]
diagnostics: [objective]
vectorize: true

data: {name: libsvm, file: epsilon_normalized.bz2, test_fraction: 0}   # the paper trains on all samples
model: logistic
order: with-replacement
optimizer: {lr: 20, weight_decay: 0.0000025, schedule: {name: inverse, offset: 2000}}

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
