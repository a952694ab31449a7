"""Compile once what several workers and ranks would otherwise all compile at the same time.

    python -m tests.support.warm_up

These are the modules that tests import only when they run, and compiled loops. Both stay in the usual caches.
"""

from importlib import import_module

import torch

from decentral import compression
from decentral.config.registry import COMPRESSORS
from decentral.primitives import weighted_sum
from decentral.primitives.warm_up import load_sweep_loop, load_tree_loops

LATE_IMPORTS = ("torch._dynamo", "torch.distributed.checkpoint", "torch.distributed.fsdp", "torch.distributed.run")

if __name__ == "__main__":
    for dtype in weighted_sum.DTYPES:
        weighted_sum.warm_up(dtype)
    for name in COMPRESSORS:
        compression.warm_up(compression.to_section(name), torch.float32)
    for dtype in (torch.float32, torch.float64):
        load_sweep_loop(dtype)
    for dtype in (torch.float32, torch.bfloat16):
        load_tree_loops(dtype)
    for module in LATE_IMPORTS:
        import_module(module)
