# 100 clients with a few classes each, of which 10 take part at a time: methods with a server, and gossip without one.
#
#   decentral speedup federated --simulated
#
# All methods see the same draws of clients, and have the same learning rate, which is not tuned.
nodes: 100
participation: 0.1
rounds: 500                                  # 50 draws, with 10 local steps each
batch_size: 8
evaluate_every: 100
seeds: [0, 1, 2]
diagnostics: []

data: digits
partition: {name: dirichlet, alpha: 0.1, min_samples: 1}
model: {name: mlp, hidden: [32]}
optimizer: {lr: 0.1}

algorithm: fedavg
topology: complete                           # for gossip; the other methods use node 0 as the server
compare:
  - {label: SCAFFOLD, algorithm: scaffold}
  - {label: Mime, algorithm: {name: mime, momentum: 0.5}}
  - {label: MimeLite, algorithm: {name: mime-lite, momentum: 0.5}}
  - {label: FedSpeed, algorithm: fedspeed}
  - {label: FedAWARE, algorithm: {name: fedaware, server_lr: 5}}
  - {label: FedGA, algorithm: fedga}
  - {label: GradAlign, algorithm: gradalign, participation: {fraction: 0.1, every: 10}}
  - {label: easy samples first, algorithm: curriculum}
  - {label: random samples first, algorithm: {name: curriculum, sample_order: random}}
  - label: easy clients first
    algorithm: {name: curriculum, sample_order: all, client_order: easy-first, client_rounds: 400}
  - {label: "local descent, complete", algorithm: local-descent}
  - {label: "local descent, exponential", algorithm: local-descent, topology: exponential}
baselines: []
