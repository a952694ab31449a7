# The cost of one step, for `decentral bench step`: 5.0 million parameters, batch 64, four ranks.
nodes: 4
rounds: 1000
batch_size: 64
data: digits
model: {name: mlp, hidden: [2200, 2200]}
optimizer: {lr: 0.01, momentum: 0.9}
topology: ring
algorithm: {name: dsgd, order: adapt-then-combine}
compare:
  - algorithm: {name: dsgd, order: combine-then-adapt}
  - algorithm: {name: dsgd, order: adapt-while-communicate}
  - topology: {name: ring, schedule: matchings}
  - algorithm: {name: dsgd, order: adapt-while-communicate}
    topology: {name: ring, schedule: matchings}
  - algorithm: {name: dsgd, order: adapt-while-communicate, compression: bf16}
    topology: {name: ring, schedule: matchings}
  - algorithm: {name: choco, order: adapt-while-communicate, compression: {name: threshold, values: bf16}, consensus_step: 0.04}
  - algorithm: {name: choco, order: adapt-while-communicate, compression: {name: threshold, values: bf16}, consensus_step: 0.04, every: 4}
