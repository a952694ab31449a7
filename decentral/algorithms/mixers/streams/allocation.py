"""Main memory for the vectors of streams."""

from collections import defaultdict
from typing import Any
from weakref import finalize

import numpy as np
import torch
from torch import Tensor

LEAST_BYTES = 1 << 15
"""The C library keeps smaller blocks itself, and gives them out faster than a pool could."""
_CACHE_LINE = 64


def create_zeros(size: int, dtype: torch.dtype) -> Tensor:
    """Return zeros `(size,)` that begin at a cache line, and take memory only where they are written to."""
    return torch.frombuffer(_allocate_bytes(size * dtype.itemsize), dtype=dtype)


def copy_to_host(x: Tensor) -> Tensor:
    """Return a copy of `x: (d,)` in main memory, in float32 at least."""
    return create_zeros(len(x), torch.promote_types(x.dtype, torch.float32)).copy_(x)


def _allocate_bytes(size: int) -> Any:
    memory = np.zeros(size + _CACHE_LINE, np.uint8)  # numpy asks for huge pages, and torch does not
    first = -memory.ctypes.data % _CACHE_LINE
    return memory[first : first + size]


class VectorPool:
    """Takes the memory of a vector back when its last view is gone, and gives it out again first.

    That memory is likely still in the cache. The C library would return it to the kernel, and pay for each page again.

    Args:
        is_pinned: whether a GPU can copy the vectors by itself.
    """

    def __init__(self, *, is_pinned: bool = False) -> None:
        self._is_pinned = is_pinned
        self._free: dict[int, list[Any]] = defaultdict(list)  # arrays of bytes, by their size

    def allocate(self, size: int, dtype: torch.dtype) -> Tensor:
        """Return a vector `(size,)` with any content."""
        nbytes = size * dtype.itemsize
        if nbytes < LEAST_BYTES and not self._is_pinned:
            return torch.empty(size, dtype=dtype, device="cpu")
        free = self._free[nbytes]
        if free:
            memory = free.pop()
        elif self._is_pinned:
            memory = torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).numpy()
        else:
            memory = _allocate_bytes(nbytes)
        lent = memory[:]
        finalize(lent, free.append, memory).atexit = False
        return torch.frombuffer(lent, dtype=dtype)
