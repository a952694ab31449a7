# A small GPT of 1.2 million parameters learns to predict the next character of Python's help texts.
#   decentral speedup gpt --simulated                             # half an hour on one core
# Each node has different topics. Gossip and local SGD send 16 bits per element, in every 4th round.
nodes: 4
rounds: 1000
batch_size: 8                                 # windows of 64 characters
evaluate_every: 100
diagnostics: []

data: {name: pydoc-topics, context: 64}       # differs between versions of Python; its sha256 is recorded
partition: natural
model: {name: gpt, width: 128, heads: 4, layers: 6}
optimizer: {name: torch.optim.AdamW, lr: 0.001}

algorithm: {name: dsgd, every: 4, compression: bf16}
topology: ring
baselines:
  - algorithm: {name: fedavg, every: 4, compression: bf16}
