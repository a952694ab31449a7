"""The nodes of the tests' programs, and their first values."""

import torch

NODES = 4
START = torch.randn(NODES, 6, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
