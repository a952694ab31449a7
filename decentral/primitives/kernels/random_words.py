"""The kernel that draws random bits, and its hash for other kernels."""

from typing import Any

import torch
from torch import Tensor

from decentral.primitives.kernels.launch import TILE, kernel, launch, tl
from decentral.primitives.kernels.tiles import locate_tile, store_tile


def draw_bits_(out: Tensor, bits: int, stream: int, start: int = 0) -> Any:
    size = len(out)
    if not (size and out.is_contiguous()):
        return NotImplemented
    launch(_draw, -(-size // TILE), out.device, out, size, 32 - bits, start, *split_stream(stream), TILE=TILE)
    torch.autograd.graph.increment_version(out)  # torch has not seen the write
    return out


def split_stream(stream: int) -> tuple[int, int]:
    """Return the low and the high half of a stream."""
    return stream & 0xFFFFFFFF, stream >> 32


@kernel
def draw_words(indices: tl.tensor, low: tl.tensor, high: tl.tensor) -> tl.tensor:
    """Return the 32 random bits of each index, as uint32."""
    words = indices.to(tl.uint32) + low.to(tl.uint32)
    words = (words ^ (words >> 16)) * 0x7FEB352D + high.to(tl.uint32)
    words = (words ^ (words >> 15)) * 0x846CA68B
    return words ^ (words >> 16)


@kernel
def _draw(
    out: tl.tensor,
    size: tl.tensor,
    shift: tl.tensor,
    start: tl.tensor,
    low: tl.tensor,
    high: tl.tensor,
    TILE: tl.constexpr,
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    words = draw_words(start + first + offsets, low, high) >> shift.to(tl.uint32)
    store_tile(out, first, offsets, count, words.to(out.dtype.element_ty))
