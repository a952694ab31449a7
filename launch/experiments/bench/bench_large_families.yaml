# A method of each family with a large model: `decentral bench large bench_large_families`, also under mpirun.
nodes: 2
rounds: 100
data: digits
model: linear
topology: ring
algorithm: dsgd
compare:
  - algorithm: {name: dsgd, order: adapt-while-communicate}
  - algorithm: {name: choco, compression: {name: top-k, fraction: 0.01}, consensus_step: 0.1}
  - algorithm: qg-dsgdm
  - algorithm: ad-psgd
  - algorithm: {name: sa-srrw, decay: 0}
  - algorithm: {name: streaming, keep_optimizer: true, outer_momentum: 0.8}
    topology: auto
baselines:
  - algorithm: ddp
