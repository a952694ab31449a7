# Eight nodes whose processes are killed during training, and rejoin.
#   decentral chaos failures --kills 20 --every 30    # takes eleven minutes
# Each gradient is 50 ms of sleep, so that the processes do not wait for a core.
nodes: 8
rounds: 12500
batch_size: 16
evaluate_every: 500
data: digits
partition: {name: dirichlet, alpha: 1.0}
model: {name: mlp, hidden: [64]}
optimizer: {lr: 0.1}
least_gradient_s: 0.05
algorithm: dsgd
topology: exponential                         # still connected if half of the nodes are gone
