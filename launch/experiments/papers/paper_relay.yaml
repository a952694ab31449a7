# RelaySGD's figure 2: steps to an error of 1e-6 on random quadratics, as in Vogels et al. 2021 (arXiv:2110.04175).
#   decentral sweep paper_relay --simulated
# Each label gives the published steps, from the authors' notebook for that figure: 24 nodes, their seed 0.
# The learning rates are theirs too. The notebook prints half of each, since its search halves a learning rate before
# recording it. If the nodes' optima differ, gossip cannot reach that error at a large learning rate, so the authors
# give it another problem.
nodes: 24
rounds: 600
evaluate_every: 1
batch_size: 10                                # all rows of a node
dtype: float64
target: 0.000001
target_model: merged
diagnostics: []

data: {name: quadratic_problems:draw_relay_problem, nodes: 24, zeta2: 1, distance: 100}
model: quadratic_problems:ZeroLinear
optimizer: {lr: 1.5625}

label: all-reduce (published 7)
algorithm: allreduce
topology: ring
baselines: []
sweep:
  problem:
    - case: non-IID
      compare:
        - label: RelaySum, tree (published 27)
          algorithm: {name: relay-sgd, form: start}
          topology: binary_tree
          optimizer: {lr: 1.796875}
        - label: RelaySum, chain (published 69)
          algorithm: {name: relay-sgd, form: start}
          topology: path
          optimizer: {lr: 1.796875}
        - label: D2, ring (published 57)
          algorithm: d2
          optimizer: {lr: 0.390625}
        - label: gradient tracking, ring (published 575)
          algorithm: gradient-tracking
          optimizer: {lr: 0.0390625}
    - case: IID
      data.zeta2: 0
      data.distance: 10
      rounds: 20
      label: gossip, ring (published 8)
      algorithm: dsgd
      compare:
        - label: gossip, tree (published 10)
          topology: binary_tree
