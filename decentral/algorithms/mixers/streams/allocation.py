"""Memory for the short-lived vectors of fragments."""

from collections import defaultdict
from typing import Any
from weakref import finalize

import numpy as np
import torch
from torch import Tensor

LEAST_BYTES = 1 << 15
"""The C library keeps smaller blocks itself, and gives them out faster than the pool could."""


class VectorPool:
    """Takes the memory of a vector back when its last view is gone, and gives it out again first.

    That memory is likely still in the cache. The C library would return it to the kernel, and pay for each page again.
    """

    def __init__(self) -> None:
        self._free: dict[int, list[Any]] = defaultdict(list)  # arrays of bytes, by their size

    def allocate(self, size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Return a vector `(size,)` with any content."""
        if size * dtype.itemsize < LEAST_BYTES or device.type != "cpu":  # torch has a pool for other devices
            return torch.empty(size, dtype=dtype, device=device)
        free = self._free[size * dtype.itemsize]
        memory = free.pop() if free else np.empty(size * dtype.itemsize, np.uint8)
        finalize(lent := memory[:], free.append, memory).atexit = False
        return torch.frombuffer(lent, dtype=dtype)
