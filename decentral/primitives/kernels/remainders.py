"""The kernel of `adopt_rounded_` for float32 and bfloat16."""

from typing import Any

import torch
from torch import Tensor

from decentral.primitives.kernels.floats import from_bfloat16, to_bfloat16
from decentral.primitives.kernels.launch import TILE, kernel, launch, tl
from decentral.primitives.kernels.tiles import load_tile, locate_tile, store_tile


def adopt_rounded_(vector: Tensor, rounded: Tensor, keeps_remainder: bool) -> Any:
    if (vector.dtype, rounded.dtype) != (torch.float32, torch.bfloat16):
        return NotImplemented
    size = len(vector)
    patterns = rounded.view(torch.int16)
    launch(_adopt, -(-size // TILE), vector.device, vector, patterns, size, KEEPS_REMAINDER=keeps_remainder, TILE=TILE)
    torch.autograd.graph.increment_version(vector)  # torch has not seen the write
    return None


@kernel
def _adopt(
    vector: tl.tensor, patterns: tl.tensor, size: tl.tensor, KEEPS_REMAINDER: tl.constexpr, TILE: tl.constexpr
) -> None:
    first, count = locate_tile(size, TILE)
    offsets = tl.arange(0, TILE)
    value = load_tile(vector, first, offsets, count)
    rounded = from_bfloat16(load_tile(patterns, first, offsets, count))
    nearest = from_bfloat16(to_bfloat16(value))
    if KEEPS_REMAINDER:
        store_tile(vector, first, offsets, count, (value - nearest) + rounded)
    else:
        tl.store(vector + first + offsets, rounded, mask=(offsets < count) & ~(nearest == rounded))
