"""Compile once what several workers and ranks would otherwise all compile at the same time.

    python -m tests.support.warm_up

These are the modules that tests import only when they run, and compiled loops. Both stay in the usual caches.
"""

from importlib import import_module

import torch

from decentral import compression
from decentral.compression.fusion.tree_codec import load_kernels
from decentral.compression.registry import COMPRESSORS
from decentral.compression.trees.block_codes import TREE_CODES
from decentral.interface import fused

LATE_IMPORTS = ("torch._dynamo", "torch.distributed.checkpoint", "torch.distributed.fsdp", "torch.distributed.run")

if __name__ == "__main__":
    for dtype in fused.DTYPES:
        fused.warm_up(dtype)
    for name in COMPRESSORS:
        compression.warm_up(compression.to_section(name), torch.float32)
    for bits in TREE_CODES:
        load_kernels(bits)
    for module in LATE_IMPORTS:
        import_module(module)
