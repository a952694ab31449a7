# Eight least-squares problems with a known common optimum: the bias of a constant learning rate.
#   decentral simulate quadratics
# Decentralized SGD stops short of the optimum, by a bias that grows with the data's heterogeneity zeta2 and with the
# learning rate; exact averaging does not.
nodes: 8
rounds: 400
batch_size: 10                     # all rows of a node: exact gradients, so that only the bias is left
evaluate_every: 20
dtype: float64

data: {name: quadratics, dimension: 10, mu: 0.5, smoothness: 1.0, zeta2: 0.1}
model: {name: linear, bias: false}
optimizer: {lr: 0.3}

algorithm: {name: dsgd, order: adapt-then-combine}
topology: ring
compare:
  - algorithm: {name: dsgd, order: adapt-while-communicate}
  - topology: exponential
  - optimizer: {lr: 0.03}
baselines:
  - algorithm: allreduce
