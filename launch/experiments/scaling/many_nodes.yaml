# Sixteen nodes in data centers 20 ms apart, in virtual time: one partner per round against all-reduce.
#   decentral speedup many_nodes --simulated
# An all-reduce uses the faster of two algorithms. Each method has the learning rate that `--tune` finds.
nodes: 16
rounds: 120
batch_size: 16
evaluate_every: 4
seeds: [0, 1, 2, 3, 4, 5]
target: 0.91                                  # accuracy that every node's own model must reach
diagnostics: []
data: mnist-5k
model: {name: mlp, hidden: [1024, 256]}
optimizer: {lr: 0.1, momentum: 0.9}
tune: {lr: [0.025, 0.05, 0.1, 0.2, 0.4]}
clock: {gradient_s: 0.02, latency_s: 0.02, node_rate_bit_s: 1.0e+9, all_reduce: fastest}
algorithm: {name: dsgd, order: adapt-while-communicate, compression: bf16}
topology: one_peer_exponential
baselines:
  - algorithm: {name: fedavg, compression: bf16, every: 4}
  - {algorithm: allreduce, nodes: 1, optimizer: {lr: 0.01, momentum: 0.9}}    # one node with all samples
