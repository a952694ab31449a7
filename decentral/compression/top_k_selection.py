"""Selection of the k numbers of largest magnitude, in about one pass over memory.

A sample yields a threshold that probably slightly more than k numbers reach. Radix selection finds the k largest of
these or, if the sample misled, of all numbers. Among equal magnitudes, lower indices are chosen.
"""

from math import ceil, sqrt
from typing import Any, NamedTuple

import numpy as np

from decentral.compiled import jit
from decentral.compression.compiled_passes import mask_differences, prefetch_block, trailing_zeros
from decentral.compression.compressor import Array, Source
from decentral.compression.random_key import random_bits
from decentral.interface.fused_loops import CHUNK, view_as_bits

SAMPLE_SIZE = 8192
_DIGIT = 11


class Selection(NamedTuple):
    indices: Array  # (k,) uint32, ascending
    values: Array  # (k,), of x - reference
    unsendable: int  # numbers of x - reference that are not finite; if any, the rest is undefined


def select_largest(source: Source, k: int, mask: Array) -> Selection:
    """Select the k numbers of `x - reference` with the largest keys, which are bits of the magnitude.

    Args:
        source: d numbers, d >= k >= 1.
        k: how many to select.
        mask: `(1,)`, of the keys' dtype: the bits of a number that form its key.
    """
    x = source.x
    reference = source.reference
    size = source.x.size
    sample = min(size, SAMPLE_SIZE)
    expected = k / size * sample
    rank = ceil(expected + 3.3 * sqrt(expected)) + 4
    threshold = mask[:1] * 0  # an array, which has the dtype of the keys in compiled code
    capacity = size
    if rank < sample < size:
        keys = np.empty(sample, mask.dtype)
        _sample_keys(x, reference, keys, mask)
        threshold[0], _ = _find_kth_largest(keys, rank)
        capacity = min(size, int((rank + 6 * sqrt(rank) + 16) / sample * size) + 64)
    selection, count = _gather_candidates(source, threshold, capacity, size, mask)
    if selection.unsendable:
        return selection
    if not k <= count <= capacity:
        keys = np.empty(size, mask.dtype)
        _compute_keys(x, reference, keys, mask)
        threshold[0], above = _find_kth_largest(keys, k)
        return _gather_candidates(source, threshold, k, k - above, mask)[0]
    if count > k:
        keys = np.bitwise_and(selection.values[:count].view(mask.dtype), mask)
        threshold[0], above = _find_kth_largest(keys, k)
        _keep_largest(selection.indices, selection.values, keys, threshold[0], k - above)
    return Selection(selection.indices[:k], selection.values[:k], 0)


def _gather_candidates(
    source: Source, threshold: Array, capacity: int, ties: int, mask: Array
) -> tuple[Selection, int]:
    indices = np.empty(capacity, np.uint32)
    values = np.empty(capacity, source.x.dtype)
    count, unsendable = _gather(source.x, source.reference, threshold, ties, mask, indices, values)
    return Selection(indices, values, int(unsendable)), int(count)


@jit
def _sample_keys(x: Any, reference: Any, keys: Any, mask: Any) -> None:
    for i in range(keys.size):
        # One from each stretch, at a random offset: a constant stride could coincide with the width of a layer.
        begin = i * x.size // keys.size
        stretch = (i + 1) * x.size // keys.size - begin
        place = begin + np.int64(random_bits(np.uint32(0), np.uint32(0), np.uint32(i))) % stretch
        value = x[place] - reference[place] if reference.size else x[place]
        keys[i] = view_as_bits(value) & mask[0]


@jit
def _compute_keys(x: Any, reference: Any, keys: Any, mask: Any) -> None:
    key_bits = mask[0]
    for i in range(x.size):
        keys[i] = view_as_bits(x[i] - reference[i] if reference.size else x[i]) & key_bits


@jit
def _find_kth_largest(keys: Any, k: Any) -> Any:
    """Return the k-th largest key, and how many keys are larger."""
    number = keys.dtype.type
    remaining = k
    above = 0
    prefix = number(0)
    shift = 8 * keys.itemsize
    counts = np.empty(1 << _DIGIT, np.int64)
    while shift > 0:
        width = min(_DIGIT, shift)
        shift -= width
        for i in range(counts.size):
            counts[i] = 0
        low = number(shift)
        digit = number((1 << width) - 1)
        for i in range(keys.size):
            rest = keys[i] >> low
            if rest >> number(width) == prefix:
                counts[rest & digit] += 1
        d = (1 << width) - 1
        while counts[d] < remaining:
            remaining -= counts[d]
            above += counts[d]
            d -= 1
        prefix = (prefix << number(width)) | number(d)
    return prefix, above


@jit
def _gather(x: Any, reference: Any, threshold: Any, ties: Any, mask: Any, indices: Any, values: Any) -> Any:
    """Gather numbers with keys above the threshold, and up to `ties` at it; the count includes those without room."""
    number = mask.dtype.type
    zeros = np.zeros(64, x.dtype)
    words = np.empty(CHUNK // 64, np.uint64)
    room = indices.size
    count = 0
    unsendable = 0
    infinity = number(0x7FF0000000000000 if mask.itemsize == 8 else 0x7F800000)
    key_bits = mask[0]
    least = min(threshold[0], infinity)  # so the numbers that are not finite are looked at
    whole = x.size - x.size % 64
    other = reference if reference.size else zeros
    stride = 1 if reference.size else 0
    for start in range(0, x.size, CHUNK):
        stop = min(start + CHUNK, x.size)
        for begin in range(start, min(stop, whole), 64):
            words[(begin - start) >> 6] = mask_differences(x, begin, other, stride * begin, key_bits, least)
        if stop > whole:  # the last few numbers are all looked at
            words[(whole - start) >> 6] = (np.uint64(1) << np.uint64(stop - whole)) - np.uint64(1)
        for begin in range(start, stop, 64):
            word = words[(begin - start) >> 6]
            prefetch_block(x, begin + CHUNK)  # the next chunk travels from memory meanwhile
            prefetch_block(other, stride * (begin + CHUNK))
            while word:
                i = begin + trailing_zeros(word)
                word &= word - np.uint64(1)
                value = x[i] - other[stride * i]
                key = view_as_bits(value) & key_bits
                unsendable += key >= infinity
                if key <= least:
                    if key < least or ties == 0:
                        continue
                    ties -= 1
                if count < room:
                    indices[count], values[count] = i, value
                count += 1
    return count, unsendable


@jit
def _keep_largest(indices: Any, values: Any, keys: Any, least: Any, ties: Any) -> None:
    """Move the numbers with keys above `least`, and up to `ties` at it, to the front, in order."""
    kept = 0
    for i in range(keys.size):  # writes always, since a branch would often be mispredicted
        taken = keys[i] > least
        if keys[i] == least and ties > 0:
            taken = True
            ties = ties - 1
        indices[kept], values[kept] = indices[i], values[i]
        kept += taken
