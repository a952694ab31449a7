# Methods that communicate rarely or send little, on text: model quality against bytes sent.
#   decentral speedup low_communication --simulated               # three minutes on one core
# Outer steps every 10 rounds, by an all-reduce (DiLoCo, FedAvg) or by gossip alone (GASLoC, NoLoCo, SparseLoCo), and a
# part of the model in every round (SPARTA).
nodes: 4
rounds: 200
batch_size: 16                                # windows of 64 characters
evaluate_every: 50

data: {name: pydoc-topics, context: 64}
partition: natural                            # whole topics on one node
model: {name: gru, width: 48}
optimizer: {name: torch.optim.AdamW, lr: 0.01}

algorithm: {name: gasloc, every: 10}
topology: ring
compare:
  - algorithm: {name: gasloc, every: 10, outer_momentum: 0.6}
    topology: {name: complete, schedule: random-matchings}
  - algorithm: {name: noloco, every: 10}
    topology: {name: complete, schedule: random-matchings}
  - algorithm: {name: sparseloco, every: 10, compression: {name: block-top-k, block: 4096, keep: 256, values: int8}}
  - algorithm: {name: sparta, fraction: 0.005, order: adapt-while-communicate}
  - algorithm: {name: dsgd, every: 10}
  - algorithm: epidemic
    topology: {name: epidemic, balanced: false}
baselines:
  - algorithm: {name: diloco, every: 10}
  - algorithm: {name: diloco, every: 10, compression: bf16}
  - algorithm: {name: fedavg, every: 10}
  - algorithm: allreduce
