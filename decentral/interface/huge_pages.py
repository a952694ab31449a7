"""Allocates CPU memory in huge pages, for which numpy asks the system, and torch does not.

A large vector then takes fewer page faults when it is first written, and another process reads it faster, as MPI does.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor

LEAST_BYTES = 1 << 22
"""Size from which numpy asks for huge pages."""
_CACHE_LINE = 64


def gains_from_huge_pages(nbytes: int, device: torch.device) -> bool:
    """Return whether a tensor of this size on this device should come from `create_zeros`."""
    return device.type == "cpu" and nbytes >= LEAST_BYTES


def create_zeros(size: int, dtype: torch.dtype) -> Tensor:
    """Return zeros `(size,)` that begin at a cache line, and take memory only where they are written to."""
    return torch.frombuffer(allocate_bytes(size * dtype.itemsize), dtype=dtype)


def allocate_bytes(size: int) -> Any:
    """Return a numpy array of `size` zero bytes that begins at a cache line."""
    memory = np.zeros(size + _CACHE_LINE, np.uint8)
    first = -memory.ctypes.data % _CACHE_LINE
    return memory[first : first + size]
