"""Average consensus: `torchrun --master-port 29500 --nproc-per-node 4 consensus.py`, or under mpirun."""

import torch

import decentral

decentral.init()
path = decentral.neighbors("path")
x, mean = torch.tensor(decentral.rank(), dtype=torch.float64), (decentral.size() - 1) / 2
for _ in range(30):
    error, x = x - mean, path.mix(x)
print(f"node {decentral.rank()} has {x:.4f}; its distance to the mean shrinks by {(x - mean) / error:.4f} per step")
