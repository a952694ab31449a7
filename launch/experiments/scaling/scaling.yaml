# Strong and weak scaling of the five families and DDP on your own graph, from 1 to 32 nodes in virtual time.
#   decentral sweep scaling --simulated
# Sending the float32 model over a node's uplink takes as long as a gradient of 128 samples. No method is tuned.
sweep:
  scaling: [strong, weak]
  nodes: [1, 2, 4, 8, 16, 32]

nodes: 1
batch_size: 128                               # global under strong scaling, per node under weak scaling
rounds: 60
evaluate_every: 3
seeds: [0, 1, 2]
target: 0.88
target_model: merged
diagnostics: []
data: mnist-5k
model: linear
optimizer: {lr: 0.02, momentum: 0.9}
clock: {gradient_s: 0.1, batch_size: 128, latency_s: 0.0001, rate_bit_s: null, node_rate_bit_s: 2512000}

root: ../..
topology: {name: ./examples/my_graph.py}
algorithm: dsgd                               # gossip
compare:
  - label: CHOCO-SGD                          # compression with error feedback
    algorithm: {name: choco, consensus_step: 0.5, compression: sign}
  - label: QG-DSGDm                           # quasi-global momentum
    algorithm: qg-dsgdm
  - label: SA-SRRW                            # a self-repellent token
    algorithm: {name: sa-srrw, decay: 0, step_by: heavy-ball}
    optimizer: {lr: 0.02}
  - label: streaming                          # asynchronous updates
    algorithm: {name: streaming, outer_momentum: auto}
baselines:
  - label: DDP
    algorithm: {name: allreduce, compression: fp16}
