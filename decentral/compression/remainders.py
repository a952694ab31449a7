"""Keeps a wide vector `(n,)` up to date with parameters that hold its rounding, and what that rounding has lost.

For float32 and bfloat16 each function is one pass over memory: compiled in main memory, and by Triton on a GPU.
Other dtypes and devices, and a GPU on which Triton does not work, get the same numbers from operations of torch.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit
from decentral.primitives.dispatch import runs_on_kernels

MOST_PARTS, LEAST_PART = 64, 1 << 20
"""Parts in which torch's operations take a vector, and the fewest numbers of one."""


def adopt_changed_(vector: Tensor, rounded: Tensor) -> None:
    """Copy those of the rounded numbers to the vector that are not its rounding."""
    if not _run_one_pass(vector, rounded, keeps_remainder=False):
        for wide, narrow in _split(vector, rounded):
            torch.where(wide.to(narrow.dtype) == narrow, wide, narrow, out=wide)


def adopt_step_(vector: Tensor, rounded: Tensor) -> None:
    """Make the vector the rounded numbers, plus the remainder of its own rounding, which is exact."""
    if not _run_one_pass(vector, rounded, keeps_remainder=True):
        for wide, narrow in _split(vector, rounded):
            before = wide.to(narrow.dtype).to(wide.dtype)
            torch.add(torch.sub(wide, before, out=before), narrow, out=wide)


def _split(vector: Tensor, rounded: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield parts of both vectors whose temporaries are small."""
    length = max(-(-len(vector) // MOST_PARTS), LEAST_PART)
    for start in range(0, len(vector), length):
        yield vector[start : start + length], rounded[start : start + length]


def _run_one_pass(vector: Tensor, rounded: Tensor, *, keeps_remainder: bool) -> bool:
    """Return False, and do nothing, if there is no kernel for these vectors."""
    if (vector.dtype, rounded.dtype) != (torch.float32, torch.bfloat16):
        return False
    if runs_on_kernels(vector):
        from decentral.compression.kernels.casting import adopt_rounded_

        adopt_rounded_(vector, rounded, keeps_remainder=keeps_remainder)
    elif vector.is_cpu and torch.get_num_threads() == 1:  # with several threads, torch's operations are faster
        _adopt(vector.numpy(), rounded.view(torch.int16).numpy().view(np.uint16), keeps_remainder)
    else:
        return False
    torch.autograd.graph.increment_version(vector)  # torch has not seen the write
    return True


@jit
def _adopt(vector: Any, patterns: Any, keeps_remainder: Any) -> None:
    for i in range(vector.size):
        value = vector[i]
        bits = np.float32(value).view(np.uint32)
        nearest = np.uint32((bits + 0x7FFF + (bits >> 16 & 1)) & 0xFFFF0000).view(np.float32)
        rounded = np.uint32(np.uint32(patterns[i]) << 16).view(np.float32)
        is_same = nearest == rounded and value == value
        vector[i] = (value - nearest) + rounded if keeps_remainder else value if is_same else rounded
