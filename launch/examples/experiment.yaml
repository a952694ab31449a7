# experiment.yaml
nodes: 5
rounds: 200
batch_size: 32                                  # samples per node per step
target: 0.9                                     # accuracy that every node's own model must reach
data: digits
partition: {name: dirichlet, alpha: 1.0}        # non-IID: each node has its own mixture of the ten classes
model: {name: mlp, hidden: [64]}
optimizer: {name: torch.optim.SGD, lr: 0.1, momentum: 0.9}
algorithm: {name: "my_method:ATC", every: 1}    # the class ATC in my_method.py
topology: {name: ./my_graph.py, hub: 0}         # or a name that `decentral topology list` shows, such as ring
compare:                                        # more methods for `decentral speedup experiment.yaml`
  - topology: ring
