# Four nodes learn to predict the next character of Python's help texts, each from different topics.
#   decentral simulate characters       # a minute on one core
#   decentral data show characters      # which topics each node has
# Always guessing a space is right in 17 % of all cases, and guessing by the last character alone in 27 %.
nodes: 4
rounds: 400
batch_size: 16                                # windows of 64 characters
evaluate_every: 40

data: {name: pydoc-topics, context: 64}       # differs between versions of Python; its sha256 is recorded
partition: natural                            # whole topics on one node; or iid
model: {name: gru, width: 96}                 # or {name: gpt, width: 64, heads: 4, layers: 2}, which learns slower
optimizer: {name: torch.optim.Adam, lr: 0.01}

algorithm: dsgd
topology: ring
compare:
  - algorithm: {name: dsgd, every: 4}
baselines:
  - algorithm: allreduce
  - algorithm: {name: fedavg, every: 4}
