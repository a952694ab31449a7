"""Random numbers that depend only on their index and a stream, so that all nodes and devices draw the same ones.

A stream is a seed of 64 bits.
"""

from typing import TypeVar

import torch
from torch import Tensor

from decentral.primitives.dispatch import primitive

Stream = TypeVar("Stream", int, Tensor)
_WORD = 0xFFFFFFFF
_UNIFORM_BITS = 24  # as many as float32 holds


def draw_words(indices: Tensor, low: int | Tensor, high: int | Tensor = 0) -> Tensor:
    """Return 32 random bits for each index, as int64. The lowest 32 bits of `low` and `high` are a stream's halves.

    The hash is Wellons' lowbias32, with `high` added between its multiplications, so that the numbers of two seeds are
    no shifted copies of each other.
    """
    words = (indices + low) & _WORD
    words = ((words ^ (words >> 16)) * 0x7FEB352D + high) & _WORD
    words = ((words ^ (words >> 15)) * 0x846CA68B) & _WORD
    return words ^ (words >> 16)


@primitive(loop=True, kernel=True)
def draw_bits_(out: Tensor, bits: int, stream: int, start: int = 0) -> Tensor:
    """Fill `out: (n,)`, of int32 or int64, with the highest `bits` bits of a stream's words from number `start` on."""
    indices = torch.arange(start, start + len(out), device=out.device)
    return out.copy_(draw_words(indices, stream & _WORD, stream >> 32) >> (32 - bits))


def draw_uniform(like: Tensor, stream: int) -> Tensor:
    """Return a stream's first numbers as uniform ones in [0, 1), with the shape, dtype and device of `like`."""
    words = draw_bits_(like.new_empty(like.numel(), dtype=torch.int32), _UNIFORM_BITS, stream)
    return words.view(like.shape).to(like.dtype).mul_(2.0**-_UNIFORM_BITS)


def mix_stream(state: Stream) -> Stream:
    """Advance and mix a state of 64 bits, or a tensor of int64, by splitmix64 (Steele, Lea and Flood 2014)."""
    # A tensor overflows by itself. Its shifts copy the sign bit, and its factors are written as signed integers.
    mask = (1 << 64) - 1 if isinstance(state, int) else -1
    state = (state - 0x61C8864680B583EB) & mask
    state = ((state ^ (state >> 30 & (1 << 34) - 1)) * -0x40A7B892E31B1A47) & mask
    state = ((state ^ (state >> 27 & (1 << 37) - 1)) * -0x6B2FB644ECCEEE15) & mask
    return state ^ (state >> 31 & (1 << 33) - 1)


def place_stream(stream: int, device: torch.device) -> Tensor:
    """Return a stream's bits as `(1,)` int64 on a device, without a wait for a GPU."""
    return torch.full((1,), stream - (stream >> 63 << 64), dtype=torch.int64, device=device)
