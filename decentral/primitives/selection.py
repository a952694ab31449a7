"""Selection of elements: those of largest magnitude, or random ones.

An element's key is the bits of its magnitude, as an integer. Keys are ordered as magnitudes, with NaN last.
"""

from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.primitives.dispatch import primitive
from decentral.primitives.placement import spread, upload
from decentral.primitives.random_words import draw_words, mix_stream
from decentral.primitives.ranges import count_nonfinite, view_as_integers

OFFSET_INDEX = 0xFFFFFFFF
"""The index of the random number that gives the offset of all draws from a part."""


class Part(NamedTuple):
    """A part of a vector, and how many of its elements are selected."""

    start: int
    size: int
    k: int


@primitive(loop=True)
def select_largest(
    values: Tensor, k: int, block: int, reference: Tensor | None = None, ignored_bits: int = 0
) -> tuple[Tensor, Tensor, Tensor]:
    """Select the k elements with the largest keys from each block of `values - reference`; of equal ones, the first.

    Args:
        values: `(n,)`.
        k: from 1 to `block`. Of a shorter last block the same share is selected, rounded up.
        block: the length of a block.
        ignored_bits: how many of a key's lowest bits are not compared.

    Returns:
        Their indices, int64 and ascending; the elements; and `(1,)` int64, how many of all elements are not finite.
    """
    vector = values if reference is None else values - reference
    keys = view_as_integers(vector)
    keys = keys & (torch.iinfo(keys.dtype).max >> ignored_bits << ignored_bits)
    whole = len(keys) - len(keys) % block
    count = count_selected(len(keys), k, block)
    flags = [_flag_largest(keys[:whole].view(-1, block), k)] if whole else []
    if whole < len(keys):
        flags.append(_flag_largest(keys[None, whole:], count - whole // block * k))
    indices = find_set(torch.cat(flags) if len(flags) > 1 else flags[0], count)
    return indices, vector[indices], count_nonfinite(vector)


def count_selected(size: int, k: int, block: int) -> int:
    """Return how many of `size` elements `select_largest` selects."""
    return -(-size * k // block)


def _flag_largest(keys: Tensor, k: int) -> Tensor:
    """Flag the k largest keys of each row, in a flat vector. `topk` would choose any of equal keys."""
    least = keys.topk(k, sorted=False).values.amin(1, keepdim=True)
    is_above = keys > least
    is_tied = keys == least
    room = k - is_above.sum(1, keepdim=True)
    return (is_above | (is_tied & (is_tied.cumsum(1, dtype=_choose_counter(keys.shape[1])) <= room))).view(-1)


@primitive(loop=True)
def draw_indices(stream: Tensor, parts: tuple[Part, ...]) -> Tensor:
    """Draw k distinct indices from each part, each with probability k / size; return them as int64.

    One is drawn from each of k stretches of nearly equal length, from a random offset on, so none needs sorting.

    Args:
        stream: `(1,)` int64, which seeds the first part. Part j has `mix_stream(stream ^ j)`.
    """
    device = stream.device
    counts = tuple(part.k for part in parts)

    def of_each_draw(numbers: tuple[int, ...]) -> Tensor:
        return spread(upload(numbers, torch.int64, device), counts)

    numbers = torch.arange(len(parts), device=device)
    streams = spread(torch.where(numbers == 0, stream, mix_stream(stream ^ numbers)), counts)
    starts, sizes, ks = map(of_each_draw, zip(*parts, strict=True))
    draws = torch.arange(sum(counts), device=device) - of_each_draw((0, *accumulate(counts[:-1])))
    begins = draws * sizes // ks
    stretches = (draws + 1) * sizes // ks - begins
    places = begins + _scale_words(draw_words(draws, streams, streams >> 32), stretches)
    offsets = _scale_words(draw_words(torch.full_like(streams, OFFSET_INDEX), streams, streams >> 32), sizes)
    return starts + (places + offsets) % sizes


def _scale_words(words: Tensor, limits: Tensor) -> Tensor:
    """Turn random words of 32 bits into integers below limits of up to 2^32."""
    return (words * limits >> 32) & 0xFFFFFFFF


def find_set(flags: Tensor, count: int) -> Tensor:
    """Return the indices of the first `count` flags that are set. Unlike `nonzero`, it does not wait for a GPU."""
    counter = _choose_counter(len(flags))
    ranks = torch.arange(1, count + 1, dtype=counter, device=flags.device)
    return torch.searchsorted(flags.cumsum(0, dtype=counter), ranks)


def _choose_counter(size: int) -> torch.dtype:
    return torch.int32 if size < 1 << 31 else torch.int64
