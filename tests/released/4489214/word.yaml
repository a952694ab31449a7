nodes: 2
rounds: 4
batch_size: 4
data: ./word.csv
model: linear
optimizer: {lr: 0.1}
algorithm: dsgd
topology: ring
checkpoint: {every: 4}
