"""Packs ascending indices by Elias-Fano encoding (Elias 1974, Fano 1971): 9.4 bits each for 1 % of a vector, not 32.

A table of k entries holds the `width` low bytes of each index. The rest of index i, h_i, sets bit h_i + i in a bitmap
of k + 1 + floor(d / 256^width) bits. The size is known before the run, and unpacking detects invalid indices.
"""

from functools import lru_cache

import torch
from torch import Tensor

from decentral.primitives.bits import count_packed_bytes, pack_bits, unpack_bits
from decentral.primitives.dispatch import primitive
from decentral.primitives.selection import find_set


@lru_cache(maxsize=256)
def choose_width(count: int, size: int) -> int:
    """Return the width, 1 or 2, with which `count` indices below `size` take fewer bytes."""
    return min((1, 2), key=lambda width: _count_bytes(count, size, width))


def count_index_bytes(count: int, size: int) -> int:
    """Return the bytes that `count` indices below `size` take."""
    return _count_bytes(count, size, choose_width(count, size))


@primitive(loop=True, kernel=True)
def pack_indices(indices: Tensor, size: int) -> Tensor:
    """Return the bytes of `indices: (k,)`, which are int64, strictly ascending and below `size`."""
    count = len(indices)
    width = choose_width(count, size)
    places = (indices >> 8 * width).add_(torch.arange(count, device=indices.device))
    bitmap = torch.zeros(_count_marks(count, size, width), dtype=torch.uint8, device=indices.device)
    lows = indices.to(torch.uint8 if width == 1 else torch.int16).view(torch.uint8)
    return torch.cat([lows, pack_bits(bitmap.index_fill_(0, places, 1), 1)])


@primitive(loop=True)
def unpack_indices(packed: Tensor, count: int, size: int) -> tuple[Tensor, Tensor]:
    """Return the indices that `pack_indices` has packed, and `(1,)` int64: 1 if it writes no such bytes, or else 0.

    In that case all indices are 0, so that they can be used before the host knows.
    """
    width = choose_width(count, size)
    split = width * count
    lows = packed[:split] if width == 1 else torch.add(packed[:split:2].long(), packed[1:split:2], alpha=256)
    marks = unpack_bits(packed[split:], 1, 8 * (len(packed) - split))
    highs = find_set(marks, count).sub_(torch.arange(count, device=packed.device))
    indices = torch.add(lows, highs, alpha=256**width)
    is_wrong = torch.cat([indices[1:] <= indices[:-1], indices[-1:] >= size, marks.sum(0, keepdim=True) != count]).any()
    return indices.masked_fill_(is_wrong, 0), is_wrong.long().view(1)


def _count_bytes(count: int, size: int, width: int) -> int:
    return width * count + count_packed_bytes(_count_marks(count, size, width), 1)


def _count_marks(count: int, size: int, width: int) -> int:
    return count + (size >> 8 * width) + 1
