# One method of each family against the tree all-reduce, when only the edges of your graph are links.
#   decentral speedup own_graph --simulated -s topology=./backbone.gml -s nodes=19
#   mpirun -n 4 decentral speedup own_graph
# Each method has the best of up to 12 simulated trials on the graph below, and the baselines of a further grid.
# On another graph, add --tune.
nodes: 4
rounds: 100
duration_s: 3                                 # of the asynchronous method
evaluate_every: 4
evaluate_every_s: 0.08
batch_size: 8
seeds: [0, 1, 2, 3, 4, 5]                     # fewer than six cannot show a difference
target: 0.9
target_model: merged                          # so that gossip pays for its final average
diagnostics: []

data: digits
model: {name: mlp, hidden: [64]}
optimizer: {lr: 0.0445, momentum: 0.9}

topology:                                     # two sites, and a slow link between them
  name: edges
  label: two sites
  edges:
    - [1, 0, {rate: 100mbit, latency: 1ms}]
    - [0, 2, {rate: 1mbit, latency: 10ms}]
    - [2, 3, {rate: 100mbit, latency: 1ms}]

label: D-SGD                                  # gossip
algorithm: {name: dsgd, every: 21, compression: bf16}
compare:
  - label: CHOCO-SGD                          # compression with error feedback
    algorithm: {name: choco, every: 6, consensus_step: 0.3, compression: {name: top-k, fraction: 0.05, values: bf16}}
  - label: QG-DSGDm                           # quasi-global momentum
    algorithm: {name: qg-dsgdm, every: 9, compression: bf16}
    optimizer: {lr: 0.45, momentum: 0.9}
  - label: SA-SRRW                            # a self-repellent token
    algorithm: {name: sa-srrw, decay: 0, every: 9, compression: bf16}
    optimizer: {lr: 0.3}
  - label: AD-PSGD                            # asynchronous updates
    algorithm: {name: ad-psgd, every: 2, compression: bf16}
baselines:
  - algorithm: ddp                            # `tree-allreduce` in 16 bits stands for it
    optimizer: {lr: 0.075, momentum: 0.9}
  - label: tree-allreduce
    algorithm: tree-allreduce
    optimizer: {lr: 0.075, momentum: 0.9}
  - label: tree-allreduce tuned
    algorithm: {name: tree-allreduce, bits: 2, every: 4}
    optimizer: {lr: 0.2, momentum: 0.9}
  - algorithm: allreduce                      # one node with all samples, which sends nothing
    nodes: 1
    optimizer: {lr: 0.02, momentum: 0.9}
tune: {trials: 12, seeds: [6, 7, 8], only: {tree-allreduce bits=16: [lr], tree-allreduce: [lr]}}

clock: {gradient_s: 0.02, network: graph}
transport: {emulate: graph}
least_gradient_s: 0.02                        # real processes take as long as the clock's
