# The methods that `decentral bench cluster` times. The command supplies its own model, data and optimizer.
nodes: 4
rounds: 100
data: digits
model: linear
topology: ring
algorithm: dsgd
compare:
  - {label: schedule auto, algorithm: {name: streaming, outer_momentum: auto, schedule: auto}, topology: auto}
  - {label: pass each step, algorithm: {name: streaming, outer_momentum: auto, schedule: {pass_steps: 1}}, topology: auto}
  - {label: free-running, algorithm: {name: streaming, outer_momentum: auto}, topology: auto}
  - {label: dsgd one peer, algorithm: {name: dsgd, order: adapt-while-communicate}, topology: one_peer_exponential}
  - {label: dsgd every 4, algorithm: {name: dsgd, every: 4, overlap: 4}}
  - {label: choco sign, algorithm: {name: choco, compression: sign, consensus_step: 1}}
baselines:
  - {label: ddp, algorithm: ddp}
  - {label: ddp fp16, algorithm: {name: ddp, compression: fp16}}
  - {label: ddp fp16 every 4, algorithm: {name: ddp, compression: fp16, every: 4}}
  - {label: ddp powersgd, algorithm: {name: ddp, compression: low-rank, rank: 4}}
  - {label: trees 4 bits, algorithm: tree-allreduce, topology: complete}
  - {label: trees 2 bits, algorithm: {name: tree-allreduce, bits: 2}, topology: complete}
  - {label: trees 2 bits ring, algorithm: {name: tree-allreduce, bits: 2}, topology: ring}
  - {label: trees 1 bit, algorithm: {name: tree-allreduce, bits: 1}, topology: complete}
  - {label: ddp fp16 25 MB, algorithm: {name: ddp, compression: fp16, bucket_mb: 25}}
  - {label: trees 4 bits 25 MB, algorithm: {name: tree-allreduce, bucket_mb: 25}, topology: complete}
