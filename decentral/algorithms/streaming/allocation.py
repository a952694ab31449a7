"""Allocates CPU memory for the shadow, the snapshots and the messages of asynchronous streams.

The shadow (`shadow.py`) is the copy of the model that exchanges read, and a snapshot is a fresh copy of one fragment.
Vectors that last come from `create_zeros` or `copy_to_host`. Those that each exchange needs come from a `VectorPool`.
"""

from collections import defaultdict
from typing import Any
from weakref import finalize

import torch
from torch import Tensor

from decentral.interface.huge_pages import allocate_bytes, create_zeros

LEAST_BYTES = 1 << 17
"""Bytes from which a pool reuses a vector; `torch.empty` is faster for smaller ones. A pinned pool reuses all sizes."""


def copy_to_host(x: Tensor) -> Tensor:
    """Return a copy of `x: (d,)` in CPU memory, in float32 at least."""
    return create_zeros(len(x), torch.promote_types(x.dtype, torch.float32)).copy_(x)


class VectorPool:
    """Gives out vectors, and reuses a vector's memory once no tensor refers to it. Callers need not free anything.

    Reused memory is likely still in the cache. The C library would return it to the system, and fault it in again.

    Args:
        is_pinned: whether to pin the memory, so that a GPU can copy it while the host goes on.
    """

    def __init__(self, *, is_pinned: bool = False) -> None:
        self._is_pinned = is_pinned
        self._free: dict[int, list[Any]] = defaultdict(list)  # arrays of bytes, by their size

    def allocate(self, size: int, dtype: torch.dtype) -> Tensor:
        """Return a vector `(size,)` that is not initialized."""
        nbytes = size * dtype.itemsize
        if nbytes < LEAST_BYTES and not self._is_pinned:
            return torch.empty(size, dtype=dtype, device="cpu")
        free = self._free[nbytes]
        if free:
            memory = free.pop()
        elif self._is_pinned:
            memory = torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).numpy()
        else:
            memory = allocate_bytes(nbytes)
        # The tensor and its views keep `lent` alive. When the last of them is gone, `memory` returns to the free list.
        lent = memory[:]
        finalize(lent, free.append, memory).atexit = False
        return torch.frombuffer(lent, dtype=dtype)
