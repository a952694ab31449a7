"""The kernel that packs indices, by setting single bits."""

from typing import Any

import torch
from torch import Tensor

from decentral.primitives.indices import choose_width, count_index_bytes
from decentral.primitives.kernels.launch import TILE, kernel, launch, tl
from decentral.primitives.kernels.tiles import load_tile, locate_tile


def pack_indices(indices: Tensor, size: int) -> Any:
    if not indices.is_contiguous():
        return NotImplemented
    count = len(indices)
    length = count_index_bytes(count, size)
    words = torch.zeros(-(-length // 4), dtype=torch.int32, device=indices.device)
    launch(_pack, -(-count // TILE), indices.device, indices, count, choose_width(count, size), words, TILE=TILE)
    return words.view(torch.uint8)[:length]


@kernel
def _pack(indices: tl.tensor, size: tl.tensor, width: tl.tensor, words: tl.tensor, TILE: tl.constexpr) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    numbers = first + offsets
    index = load_tile(indices, first, offsets, count)
    low_bits = 8 * width.to(tl.int64)
    highs = index >> low_bits
    _set_bits(words, numbers * low_bits, index - (highs << low_bits), offsets < count)
    _set_bits(words, size * low_bits + highs + numbers, tl.full((TILE,), 1, tl.int64), offsets < count)


@kernel
def _set_bits(words: tl.tensor, places: tl.tensor, fields: tl.tensor, mask: tl.tensor) -> None:
    """Write fields that cross no word to the bits from `places` on, which are zero."""
    tl.atomic_or(words + (places >> 5), (fields << (places & 31)).to(tl.int32), mask=mask)
