"""Loops of the Elias-Fano encoding."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit
from decentral.primitives.indices import choose_width, count_index_bytes
from decentral.primitives.loops.chunks import to_array, to_count


def pack_indices(indices: Tensor, size: int) -> Tensor:
    packed = np.zeros(count_index_bytes(len(indices), size), np.uint8)
    _pack(to_array(indices), choose_width(len(indices), size), packed)
    return torch.from_numpy(packed)


def unpack_indices(packed: Tensor, count: int, size: int) -> tuple[Tensor, Tensor]:
    indices = np.empty(count + 8, np.int64)
    is_valid = _unpack(to_array(packed), count, size, choose_width(count, size), indices)
    if not is_valid:
        indices[:] = 0
    return torch.from_numpy(indices[:count]), to_count(not is_valid)


@jit
def _pack(indices: Any, width: Any, packed: Any) -> None:
    for i in range(indices.size):
        packed[np.uintp(width * i + width - 1)] = indices[i] >> 8 * (width - 1)
        packed[np.uintp(width * i)] = indices[i]
        place = (indices[i] >> 8 * width) + i
        packed[np.uintp(width * indices.size + (place >> 3))] |= 1 << (place & 7)


@jit
def _unpack(packed: Any, count: Any, size: Any, width: Any, indices: Any) -> Any:
    """Return whether the bytes are valid. `indices` has room for 8 more than `count`."""
    bitmap = packed[width * count :]
    found = 0
    for byte in range(bitmap.size):
        marks = bitmap[byte]
        for bit in range(8):  # writes always, since a branch would often be mispredicted
            indices[np.uintp(found)] = 8 * byte + bit
            found += (marks >> bit) & 1
        if found > count:
            return False
    if found < count:
        return False
    if width == 1:
        for i in range(count):
            indices[i] = (indices[i] - i) << 8 | packed[i]
    else:
        for i in range(count):
            indices[i] = (indices[i] - i) << 16 | np.int64(packed[2 * i + 1]) << 8 | packed[2 * i]
    descents = 0
    for i in range(count - 1):
        descents += indices[i + 1] <= indices[i]
    return descents == 0 and indices[count - 1] < size
