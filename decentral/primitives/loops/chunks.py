"""What loops over flat vectors share. They work on one chunk at a time, in the core's cache.

An absent vector is an empty array. An index with an offset is made unsigned, since a loop is not vectorized if one may
be negative. All machines compute the same bits, since multiply-adds are not fused and sums are not reordered.
"""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import subroutine
from decentral.primitives.loops.bits import fill_bytes, split_bytes
from decentral.primitives.loops.tiles import view_address

CHUNK = 1 << 10
"""Elements that are processed at a time."""
NUMBER_TYPES: dict[torch.dtype, Any] = {torch.float32: np.float32, torch.float64: np.float64}
KEY_TYPES = {4: np.int32, 8: np.int64}
"""The integers that hold the bits of a number, by its bytes."""
_ZERO = torch.from_numpy(np.zeros(1, np.int64))
_ABSENT = {dtype: np.empty(0, number) for dtype, number in NUMBER_TYPES.items()}
_BYTES = np.empty(0, np.uint8)
_QUADS = np.empty(0, np.uint32)
"""Give their types to `view_address`, which compiles faster than slices and `view` do."""


def are_flat(first: Tensor, *others: Tensor | None) -> bool:
    """Return whether loops take these vectors: contiguous, in CPU memory, and all of float32 or all of float64."""
    dtype = first.dtype
    if dtype not in NUMBER_TYPES:
        return False
    for vector in (first, *others):  # all() takes twice as long, which matters for small vectors
        if not (vector is None or (vector.dtype is dtype and vector.is_cpu and vector.is_contiguous())):
            return False
    return True


def to_array(vector: Tensor) -> Any:
    """Return a flat array with the memory of a contiguous tensor."""
    return (vector.detach() if vector.requires_grad else vector).numpy().ravel()


def to_optional_array(vector: Tensor | None, like: Tensor) -> Any:
    """Return `to_array(vector)`, or for None an empty array with the dtype of `like`."""
    return _ABSENT[like.dtype] if vector is None else to_array(vector)


def to_count(count: int) -> Tensor:
    """Return a count as primitives return it: `(1,)` int64. No caller changes one, so all share their 0."""
    return torch.from_numpy(np.array([count], np.int64)) if count else _ZERO


@subroutine
def load_difference(out: Any, x: Any, reference: Any, start: Any, size: Any) -> None:
    """Compute `out[:size] <- (x - reference)[start : start + size]`."""
    if reference.size:
        for i in range(size):
            out[i] = x[np.uintp(start + i)] - reference[np.uintp(start + i)]
    else:
        for i in range(size):
            out[i] = x[np.uintp(start + i)]


@subroutine
def count_nonfinite(x: Any, reference: Any, start: Any, stop: Any) -> Any:
    """Count the elements of `(x - reference)[start:stop]` that are not finite."""
    count = 0
    for i in range(start, stop):
        count += not np.isfinite(x[i] - reference[i] if reference.size else x[i])
    return count


@subroutine
def pack_chunk(codes: Any, start: Any, staged: Any, size: Any, bits: Any) -> None:
    """Pack the first `size` of `staged: (CHUNK,)` as the codes from number `start` on, and fill their last byte."""
    count = (size * bits + 7) >> 3
    for i in range(size, count * 8 // bits):
        staged[i] = 0
    packed = view_address(np.int64(codes.ctypes.data) + (start * bits >> 3), count, _BYTES)
    fill_bytes(packed, count, staged, view_address(np.int64(staged.ctypes.data), CHUNK // 4, _QUADS), bits)


@subroutine
def unpack_chunk(staged: Any, codes: Any, start: Any, size: Any, bits: Any) -> None:
    """Write `size` codes, from number `start` on, to `staged: (CHUNK,)`."""
    count = (size * bits + 7) >> 3
    packed = view_address(np.int64(codes.ctypes.data) + (start * bits >> 3), count, _BYTES)
    split_bytes(packed, count, staged, view_address(np.int64(staged.ctypes.data), CHUNK // 4, _QUADS), bits)
