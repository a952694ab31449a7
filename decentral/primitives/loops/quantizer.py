"""Loops of the block quantizer for scales that are norms.

A block is measured just before its first chunk is rounded, so a short one is read from memory only once.
"""

from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.primitives.bits import pack_bits, unpack_bits
from decentral.primitives.loops.chunks import (
    CHUNK,
    KEY_TYPES,
    NUMBER_TYPES,
    are_flat,
    count_nonfinite,
    load_difference,
    pack_chunk,
    to_array,
    to_count,
    to_optional_array,
    unpack_chunk,
)
from decentral.primitives.loops.random_words import draw_word, split_stream
from decentral.primitives.quantizer import BELOW_ONE, LEAST_SCALE, LEAST_WIDE_SCALE, Blocks, Quantizer

LANES = 64
"""Partial sums of a norm. The order within and between them is fixed, so all machines compute the same bits."""
_DIVIDING_A_BYTE = (1, 2, 4, 8)


def quantize_(
    values: Tensor,
    quantizer: Quantizer,
    blocks: Blocks,
    codes: Tensor,
    scales: Tensor,
    stream: int = 0,
    reference: Tensor | None = None,
    target: Tensor | None = None,
    step: float = 1.0,
    units: tuple[float, ...] | None = None,
) -> Any:
    if not (are_flat(values, scales, reference, target) and codes.is_contiguous()):
        return NotImplemented
    x = to_array(values)
    h = to_optional_array(reference, values)
    ends, unit_array = _describe_blocks(x.size, blocks, units or (quantizer.unit,), values.dtype)
    norms = scales.numpy()
    if quantizer.scale == "mean":
        nonfinite, overflowed = _encode_signs(x, h, ends, norms, codes.numpy())
        if target is not None:
            dequantize_(target, quantizer, blocks, codes, scales, step, units)
    else:
        bits = quantizer.bits
        is_packed = bits in _DIVIDING_A_BYTE
        written = codes.numpy() if is_packed else np.empty(x.size, np.uint8 if bits < 8 else np.int32)
        keys = np.empty(CHUNK + 1, KEY_TYPES[x.itemsize])  # the bits of a chunk, and of its largest magnitude
        highest = (x.dtype.type if bits <= 8 else np.float64)(quantizer.highest)
        rules = (highest, _offset(quantizer), quantizer.scale == "l2", quantizer.rounding == "random")
        update = (to_optional_array(target, values), x.dtype.type(step), unit_array)
        nonfinite, overflowed = _encode(
            x, h, keys, ends, norms, written, bits if is_packed else 8, *rules, *update, *split_stream(stream)
        )
        if not is_packed:
            codes.copy_(pack_bits(torch.from_numpy(written), bits))
    torch.autograd.graph.increment_version((codes, scales) if target is None else (codes, scales, target))
    return to_count(nonfinite or overflowed)


def dequantize_(
    target: Tensor,
    quantizer: Quantizer,
    blocks: Blocks,
    codes: Tensor,
    scales: Tensor,
    weight: float | None = None,
    units: tuple[float, ...] | None = None,
) -> Any:
    if not (are_flat(target) and are_flat(scales) and codes.is_contiguous()):
        return NotImplemented
    total = to_array(target)
    ends, unit_array = _describe_blocks(total.size, blocks, units or (quantizer.unit,), scales.dtype)
    bits = quantizer.bits
    sign_bit = 1 << (bits - 1) if quantizer.is_signed else 0
    if bits not in _DIVIDING_A_BYTE:
        codes = unpack_bits(codes, bits, total.size)
        bits = 8
    factor = total.dtype.type(weight or 0)
    levels = (sign_bit, sign_bit + _offset(quantizer))
    _decode(total, factor, weight is not None, ends, scales.numpy(), unit_array, codes.numpy(), bits, *levels)
    torch.autograd.graph.increment_version(target)
    return None


def _offset(quantizer: Quantizer) -> int:
    """Return what is added to a level to get its code."""
    return 0 if quantizer.is_signed else int(quantizer.highest)


@lru_cache(maxsize=32)
def _describe_blocks(size: int, blocks: Blocks, units: tuple[float, ...], dtype: torch.dtype) -> tuple[Any, Any]:
    """Return the index after each block's last element, and each block's unit."""
    lengths = np.full(-(-size // blocks), blocks) if isinstance(blocks, int) else blocks
    ends = np.minimum(np.cumsum(lengths), size)
    return ends, np.broadcast_to(np.array(units, NUMBER_TYPES[dtype]), ends.shape).copy()


@jit
def _encode(
    x: Any,
    reference: Any,
    keys: Any,
    ends: Any,
    norms: Any,
    codes: Any,
    bits: Any,
    highest: Any,
    offset: Any,
    is_l2: Any,
    is_random: Any,
    target: Any,
    step: Any,
    units: Any,
    low: Any,
    high: Any,
) -> Any:
    """Return the numbers of elements and of norms that are not finite. Levels are computed in the type of `highest`."""
    number = x.dtype.type
    wide = type(highest)
    u = keys.view(x.dtype)
    levels = np.empty(CHUNK, np.int32)
    staged = np.empty(CHUNK, np.uint8)
    lanes = np.zeros(LANES)
    nonfinite = overflowed = 0
    block = -1
    end = 0
    gain = wide(0)
    worth = number(0)
    for start in range(0, x.size, CHUNK):
        stop = min(start + CHUNK, x.size)
        at = start
        while at < stop:  # a chunk may hold parts of several blocks
            if at == end:
                block += 1
                end = ends[block]
                norm = _measure(x, reference, at, end, is_l2, u, keys, lanes)
                if not np.isfinite(norm):
                    nonfinite += count_nonfinite(x, reference, at, end)
                    overflowed += 1
                    norm = number(0)
                if norm < (LEAST_SCALE if x.itemsize == 4 else LEAST_WIDE_SCALE):
                    norm = number(0)
                norms[block] = norm
                gain = highest / norm * wide(BELOW_ONE) if norm else wide(0)
                worth = units[block] * norm
                is_loaded = end - at <= CHUNK
            else:
                is_loaded = False
            size = min(stop, end) - at
            if not is_loaded:
                load_difference(u, x, reference, at, size)
            first = np.uintp(at - start)
            if is_random:
                for i in range(size):  # in a loop without float64, twice as many are drawn at a time
                    levels[first + np.uintp(i)] = draw_word(np.uint32(at + i), low, high) >> np.uint32(16)
                for i in range(size):
                    noise = np.int32(levels[first + np.uintp(i)] | 0x43000000).view(np.float32)  # 128 + [0, 1)
                    levels[first + np.uintp(i)] = np.int32(np.floor(u[i] * gain + noise)) - 128
            else:
                for i in range(size):
                    levels[first + np.uintp(i)] = np.int32(np.rint(u[i] * gain))
            if target.size:
                for i in range(size):
                    target[np.uintp(at + i)] += step * (number(levels[first + np.uintp(i)]) * worth)
            at += size
        if bits == 8:
            for i in range(stop - start):
                codes[np.uintp(start + i)] = levels[i] + offset
        else:
            for i in range(stop - start):
                staged[i] = levels[i] + offset
            pack_chunk(codes, start, staged, stop - start, bits)
    return nonfinite, overflowed


@subroutine
def _measure(x: Any, reference: Any, begin: Any, end: Any, is_l2: Any, u: Any, keys: Any, lanes: Any) -> Any:
    """Return the norm of `(x - reference)[begin:end]`, whose last chunk is left in u."""
    integer = keys.dtype.type
    mask = integer(np.iinfo(keys.dtype).max)
    largest = integer(0)
    for start in range(begin, end, CHUNK):
        size = min(CHUNK, end - start)
        load_difference(u, x, reference, start, size)
        if is_l2:
            _add_to_lanes(lanes, u, 0, size, is_l2)
        else:
            for i in range(size):  # the bits of magnitudes are ordered as these, with NaN last
                largest = max(largest, integer(keys[i] & mask))
    keys[CHUNK] = largest
    return x.dtype.type(np.sqrt(_drain(lanes))) if is_l2 else u[CHUNK]


@subroutine
def _add_to_lanes(lanes: Any, u: Any, first: Any, size: Any, squared: Any) -> None:
    """Add the magnitudes or squares of `u[first : first + size]` to the lanes, number i to lane i mod LANES."""
    whole = size - size % LANES
    for start in range(first, first + whole, LANES):
        for lane in range(lanes.size):
            value = np.float64(u[np.uintp(start + lane)])
            lanes[lane] += value * value if squared else abs(value)
    for lane in range(size - whole):
        value = np.float64(u[np.uintp(first + whole + lane)])
        lanes[lane] += value * value if squared else abs(value)


@subroutine
def _drain(lanes: Any) -> Any:
    """Return the sum of the lanes, and reset them to zero."""
    total = 0.0
    for lane in range(LANES):
        total += lanes[lane]
        lanes[lane] = 0.0
    return total


@jit
def _encode_signs(x: Any, reference: Any, ends: Any, norms: Any, codes: Any) -> Any:
    """Like `_encode` without a target. Signs need no norm, so one pass finds both."""
    u = np.empty(CHUNK, x.dtype)
    signs = np.empty(CHUNK, np.uint8)
    lanes = np.zeros(LANES)
    nonfinite = overflowed = 0
    block = begin = np.intp(0)  # for a constant, numba would compile the subroutines twice
    for start in range(0, x.size, CHUNK):
        size = min(CHUNK, x.size - start)
        load_difference(u, x, reference, start, size)
        for i in range(size):
            signs[i] = np.signbit(u[i])
        pack_chunk(codes, start, signs, size, 1)
        done = np.intp(0)
        while done < size:
            upto = min(size, ends[block] - start)
            _add_to_lanes(lanes, u, done, upto - done, False)
            done = upto
            if start + done == ends[block]:
                norms[block] = _drain(lanes) / (ends[block] - begin)
                if not np.isfinite(norms[block]):
                    nonfinite += count_nonfinite(x, reference, begin, ends[block])
                    overflowed += 1
                begin = ends[block]
                block += 1
    return nonfinite, overflowed


@jit
def _decode(
    target: Any,
    weight: Any,
    is_added: Any,
    ends: Any,
    norms: Any,
    units: Any,
    codes: Any,
    bits: Any,
    sign_bit: Any,
    offset: Any,
) -> None:
    """A level is `(code ^ sign_bit) - offset`; at one bit it is 1 or -1."""
    number = norms.dtype.type
    staged = np.empty(CHUNK, codes.dtype)
    unpacked = staged if bits < 8 else codes
    is_sign = bits == 1
    block = 0
    for start in range(0, target.size, CHUNK):
        stop = min(start + CHUNK, target.size)
        if bits < 8:
            unpack_chunk(staged, codes, start, stop - start, bits)
        first = start if bits < 8 else 0
        at = start
        while at < stop:
            size = min(stop, ends[block]) - at
            worth = units[block] * norms[block]
            for i in range(size):
                code = unpacked[np.uintp(at - first + i)]
                value = number(np.int32((code ^ sign_bit) - offset)) * worth
                if is_sign:
                    value = -worth if code else worth
                if is_added:
                    target[np.uintp(at + i)] += weight * value
                else:
                    target[np.uintp(at + i)] = value
            at += size
            block += at == ends[block]
