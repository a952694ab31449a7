# Synchronous and asynchronous methods with stragglers: one node is ten times slower, and one pauses at random.
#   decentral speedup stragglers --nproc 8 --predict
#   decentral speedup stragglers --nproc 8 --predict -s stragglers=[]
# Gradients are 20 ms of sleep, so that the processes do not wait for a core. Asynchronous methods run for 16 s, the others
# for 200 rounds. --predict runs the same in virtual time, and puts both side by side; the second line has no stragglers.
# Learning rates are those that `decentral speedup stragglers --simulated --tune` chose.
name: stragglers
nodes: 8
rounds: 200
duration_s: 16
evaluate_every: 5
evaluate_every_s: 0.2
batch_size: 16
seeds: [0, 1, 2]
target: 0.93
diagnostics: []
data: digits
partition: {name: dirichlet, alpha: 1.0}
model: {name: mlp, hidden: [64]}
optimizer: {lr: 0.4}
tune: {lr: [0.05, 0.1, 0.2, 0.4, 0.8]}
least_gradient_s: 0.02
stragglers:
  - {node: 3, slowdown: 10}
  - {node: 5, every_s: 1, lasting_s: 0.2}
clock: {gradient_s: 0.02, latency_s: 0.0005}
algorithm: ad-psgd
topology: ring
compare:
  - {algorithm: swift, optimizer: {lr: 0.8}}
  - {algorithm: async-gradient-push, optimizer: {lr: 0.8}}
  - {algorithm: async-sgd, topology: star, optimizer: {lr: 0.2}}    # warns of its bias toward fast nodes' data
  - algorithm: dsgd
  - algorithm: delayed-dsgd
baselines:
  - {algorithm: allreduce, optimizer: {lr: 0.8}}
  - {algorithm: ddp, optimizer: {lr: 0.8}}
