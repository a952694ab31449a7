"""Loops that select elements. The largest are found in about one pass over memory.

The k-th largest key of a block is found by bisection. For a long block, a sample first yields a threshold that probably
slightly more than k elements reach, and only those are searched; if the sample misled, all are.
"""

from functools import lru_cache
from math import ceil, sqrt
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.primitives.loops.chunks import (
    CHUNK,
    KEY_TYPES,
    are_flat,
    count_nonfinite,
    load_difference,
    to_array,
    to_count,
    to_optional_array,
)
from decentral.primitives.loops.random_words import draw_word, split_stream
from decentral.primitives.random_words import mix_stream
from decentral.primitives.selection import OFFSET_INDEX, Part, count_selected

SAMPLE_SIZE = 8192
LONG_BLOCK = 4 * SAMPLE_SIZE
"""Length from which a block is sampled."""
Array = np.ndarray[Any, Any]


def select_largest(values: Tensor, k: int, block: int, reference: Tensor | None = None, ignored_bits: int = 0) -> Any:
    if not are_flat(values, reference):
        return NotImplemented
    x = to_array(values)
    h = to_optional_array(reference, values)
    if block < LONG_BLOCK or x.size % block:
        indices, selected, nonfinite = _select_exactly(x, h, k, block, ignored_bits)
    elif block == x.size:
        indices, selected, nonfinite = _select_by_sample(x, h, k, ignored_bits)
    else:
        starts = range(0, x.size, block)
        found = [_select_by_sample(x[at : at + block], h[at : at + block], k, ignored_bits) for at in starts]
        indices = np.concatenate([at + part[0] for at, part in zip(starts, found, strict=True)])
        selected = np.concatenate([part[1] for part in found])
        nonfinite = sum(part[2] for part in found)
    return torch.from_numpy(indices), torch.from_numpy(selected), to_count(nonfinite)


def _select_by_sample(x: Array, reference: Array, k: int, ignored_bits: int) -> tuple[Array, Array, int]:
    expected = k / x.size * SAMPLE_SIZE
    rank = ceil(expected + 3.3 * sqrt(expected)) + 4
    if rank < SAMPLE_SIZE:
        room = k + int((rank + 6 * sqrt(rank) + 16) / SAMPLE_SIZE * x.size)
        indices = np.empty(room + CHUNK, np.int64)
        candidates = np.empty(room + CHUNK, x.dtype)
        count = _gather(x, reference, *_estimate_threshold(x, reference, rank, ignored_bits), k, indices, candidates)
        if k <= count <= room:
            places, selected, nonfinite = _select_exactly(candidates[:count], reference[:0], k, count, ignored_bits)
            if not nonfinite:
                return indices[places], selected, 0
    return _select_exactly(x, reference, k, x.size, ignored_bits)


def _estimate_threshold(x: Array, reference: Array, rank: int, ignored_bits: int) -> tuple[Any, Any]:
    """Return the least magnitude with the key that has this rank in a sample, and the least with a larger key."""
    places = _list_sample(x.size)
    sampled_reference = reference[places] if reference.size else reference
    _, largest, _ = _select_exactly(x[places], sampled_reference, rank, SAMPLE_SIZE, ignored_bits)
    key = int(np.abs(largest).view(f"i{x.itemsize}").min()) >> ignored_bits
    least, above = (np.array([key, key + 1], f"u{x.itemsize}") << ignored_bits).view(x.dtype)
    return least, above


@lru_cache(maxsize=64)
def _list_sample(size: int) -> Array:
    """One index from each stretch, at a random offset: a constant stride could coincide with the width of a layer."""
    offsets = np.random.default_rng(0).integers(0, size // SAMPLE_SIZE, SAMPLE_SIZE)
    return np.arange(SAMPLE_SIZE) * size // SAMPLE_SIZE + offsets


@jit
def _gather(x: Any, reference: Any, least: Any, above: Any, k: Any, indices: Any, candidates: Any) -> Any:
    """Gather the elements from the magnitude `least` on; once there are k, only those from `above` on.

    Returns:
        Their number. It ends early, when less than a chunk of room is left.
    """
    u = np.empty(CHUNK, x.dtype)
    flags = np.zeros(CHUNK, np.uint8)
    words = flags.view(np.uint64)
    hits = np.empty(CHUNK // 8, np.uintp)
    count = np.uintp(0)
    ties = 0
    for start in range(0, x.size, CHUNK):
        if count + CHUNK > indices.size:
            break
        size = min(CHUNK, x.size - start)
        threshold = least if ties < k else above
        if reference.size:
            for i in range(size):
                u[i] = x[np.uintp(start + i)] - reference[np.uintp(start + i)]
                flags[i] = not abs(u[i]) < threshold  # so NaN is gathered too
        else:
            for i in range(size):
                u[i] = x[np.uintp(start + i)]
                flags[i] = not abs(u[i]) < threshold
        for i in range(size, CHUNK):
            flags[np.uintp(i)] = 0
        # Both loops write always, and advance only if there is something: a branch would often be mispredicted.
        found = np.uintp(0)
        for word in range(CHUNK // 8):
            hits[found] = 8 * word
            found += np.uintp(words[word] != 0)
        before = count
        for hit in hits[:found]:
            for j in range(8):
                indices[count] = hit + np.uintp(j)
                count += np.uintp(flags[hit + np.uintp(j)])
        for n in range(before, count):
            candidates[n] = u[np.uintp(indices[n])]
            indices[n] += start
            ties += abs(candidates[n]) < above
    return count


def _select_exactly(x: Array, reference: Array, k: int, block: int, ignored_bits: int) -> tuple[Array, Array, int]:
    count = count_selected(x.size, k, block)
    indices = np.empty(count + 1, np.int64)
    selected = np.empty(count, x.dtype)
    keys = np.empty(block, KEY_TYPES[x.itemsize])
    nonfinite = _select(x, reference, k, ignored_bits, keys, indices, selected)
    return indices[:count], selected, nonfinite


@jit
def _select(x: Any, reference: Any, k: Any, ignored_bits: Any, keys: Any, indices: Any, selected: Any) -> Any:
    """Select from each block of the length of `keys`; `indices` has room for one more than is selected."""
    integer = keys.dtype.type
    block = keys.size
    u = keys.view(x.dtype)
    mask = integer(np.iinfo(keys.dtype).max >> ignored_bits << ignored_bits)
    u[0] = np.inf
    infinity = keys[0]
    nonfinite = 0
    count = np.uintp(0)
    for start in range(0, x.size, block):
        size = min(block, x.size - start)
        load_difference(u, x, reference, start, size)
        highest = integer(0)
        for i in range(size):
            keys[i] &= mask
            highest = max(highest, keys[i])
        if highest >= infinity:
            nonfinite += count_nonfinite(x, reference, start, start + size)
        if k == 1:
            first = 0
            while keys[first] != highest:
                first += 1
            indices[count] = start + first
            count += np.uintp(1)
            continue
        least, ties = _bisect(keys[:size], min(k, selected.size - np.intp(count)), highest)
        for i in range(size):  # writes always, since a branch would often be mispredicted
            is_taken = keys[i] > least
            if keys[i] == least and ties > 0:
                is_taken = True
                ties -= 1
            indices[count] = start + i
            count += np.uintp(is_taken)
    for n in range(selected.size):
        selected[n] = x[indices[n]] - reference[indices[n]] if reference.size else x[indices[n]]
    return nonfinite


@subroutine
def _bisect(keys: Any, k: Any, highest: Any) -> Any:
    """Return a threshold, and how many keys that equal it make k together with the larger ones."""
    integer = keys.dtype.type
    low = highest
    for i in range(keys.size):
        low = min(low, keys[i])
    high = highest
    above = 0  # keys above `high`
    while low < high and above < k:
        middle = integer(low + (high - low) // 2)
        count = integer(0)  # counting is fastest in integers as wide as the keys
        for i in range(keys.size):
            count = integer(count + integer(keys[i] > middle))
        if count > k:
            low = integer(middle + 1)
        else:
            high = middle
            above = count
    return high, k - above


def draw_indices(stream: Tensor, parts: tuple[Part, ...]) -> Tensor:
    seed = int(stream)
    indices = np.empty(sum(part.k for part in parts), np.int64)
    done = 0
    for number, part in enumerate(parts):
        own = mix_stream(seed ^ number) if number else seed
        _draw(indices[done : done + part.k], part.start, part.size, *split_stream(own))
        done += part.k
    return torch.from_numpy(indices)


@jit
def _draw(indices: Any, start: Any, size: Any, low: Any, high: Any) -> None:
    offset = _scale_word(draw_word(np.uint32(OFFSET_INDEX), low, high), size)
    begin = 0
    for i in range(indices.size):
        end = (i + 1) * size // indices.size
        index = offset + begin + _scale_word(draw_word(np.uint32(i), low, high), end - begin)
        indices[i] = start + (index - size if index >= size else index)
        begin = end


@subroutine
def _scale_word(word: Any, limit: Any) -> Any:
    return np.int64(np.uint64(word) * np.uint64(limit) >> np.uint64(32))
