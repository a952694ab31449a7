# Eight nodes with non-IID images, in virtual time: momentum methods for gossip against centralized averaging.
#   decentral speedup skewed_data --simulated
# Messages take 5 ms, and gradients 20 ms. Each method has the learning rate that `--tune` finds.
nodes: 8
rounds: 200
batch_size: 16
evaluate_every: 5
seeds: [0, 1, 2, 3, 4, 5]
target: 0.91                                  # accuracy that every node's own model must reach
diagnostics: []
data: mnist-5k
partition: {name: dirichlet, alpha: 0.1}
model: {name: mlp, hidden: [1024, 256]}
optimizer: {lr: 0.1}
tune: {lr: [0.01, 0.03, 0.1, 0.3, 1]}
clock: {gradient_s: 0.02, latency_s: 0.005, node_rate_bit_s: 1.0e+9, all_reduce: fastest}
algorithm: qg-dsgdm
topology: one_peer_exponential
baselines:
  - {algorithm: {name: fedavg, compression: bf16, every: 4}, optimizer: {lr: 0.03, momentum: 0.9}}
  - {algorithm: {name: allreduce, compression: bf16}, optimizer: {lr: 0.1, momentum: 0.9}}
  - {algorithm: allreduce, nodes: 1, optimizer: {lr: 0.03, momentum: 0.9}}    # one node with all samples
