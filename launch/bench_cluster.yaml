# The rows of `decentral bench cluster`. That has its own model, data and optimizer.
nodes: 4
rounds: 100
data: digits
model: linear
topology: ring
algorithm: dsgd
compare:
  - {label: schedule auto, algorithm: {name: streaming, schedule: auto}, topology: auto}
  - {label: pass each step, algorithm: {name: streaming, schedule: {pass_steps: 1}}, topology: auto}
  - {label: free-running, algorithm: streaming, topology: auto}
  - {label: dsgd one peer, algorithm: {name: dsgd, order: adapt-while-communicate}, topology: one_peer_exponential}
  - {label: dsgd every 4, algorithm: {name: dsgd, every: 4, overlap: 4}}
  - {label: choco sign, algorithm: {name: choco, compression: sign, consensus_step: 1}}
baselines:
  - {label: ddp, algorithm: ddp}
  - {label: ddp fp16, algorithm: {name: ddp, compression: fp16}}
  - {label: ddp fp16 every 4, algorithm: {name: ddp, compression: fp16, every: 4}}
  - {label: ddp powersgd, algorithm: {name: ddp, compression: low-rank, rank: 4}}
