# How much one node that is ten times slower reduces the throughput of the others, with eight processes.
#   decentral speedup straggler_rates --nproc 8 --straggler node=3,slowdown=10 --predict
# Each gradient is 0.2 s of sleep, so that the processes do not wait for a core. Asynchronous methods run for 20 s, the
# others for ten rounds.
# The table and the report give each node's steps per second, and the report also gives the staleness. comparison.json
# has both for each run, and metrics.jsonl has them over time (free_run).
name: straggler_rates
nodes: 8
rounds: 10
duration_s: 20
evaluate_every_s: 5
batch_size: 16
evaluate_every: 5
diagnostics: []
data: digits
model: linear
optimizer: {lr: 0.1}
algorithm: swift
topology: ring
least_gradient_s: 0.2
clock: {gradient_s: 0.2}                      # what --predict simulates
compare:
  - algorithm: ad-psgd
  - algorithm: async-gradient-push
  - algorithm: dsgd
