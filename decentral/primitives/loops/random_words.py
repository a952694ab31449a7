"""The loop that draws random bits, and its hash for other loops."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine


def draw_bits_(out: Tensor, bits: int, stream: int, start: int = 0) -> Any:
    if not out.is_contiguous():
        return NotImplemented
    _draw(out.numpy(), bits, start, *split_stream(stream))
    torch.autograd.graph.increment_version(out)
    return out


def split_stream(stream: int) -> tuple[np.uint32, np.uint32]:
    """Return the low and the high half of a stream."""
    return np.uint32(stream & 0xFFFFFFFF), np.uint32(stream >> 32 & 0xFFFFFFFF)


@jit
def _draw(out: Any, bits: Any, start: Any, low: Any, high: Any) -> None:
    shift = np.uint32((32 - bits) & 31)
    for i in range(out.size):
        out[i] = np.uint32(draw_word(np.uint32(start + i), low, high) >> shift)


@subroutine
def draw_word(index: Any, low: Any, high: Any) -> Any:
    """Return the 32 random bits of an index. All are uint32; numba would widen each result that is not cast."""
    word = np.uint32(index + low)
    word = np.uint32((word ^ (word >> np.uint32(16))) * np.uint32(0x7FEB352D) + high)
    word = np.uint32((word ^ (word >> np.uint32(15))) * np.uint32(0x846CA68B))
    return np.uint32(word ^ (word >> np.uint32(16)))
