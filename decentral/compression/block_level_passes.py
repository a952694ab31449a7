"""The compiled passes of `BlockLevels`. They take addresses, since making arrays of tensors costs more than a pass."""

from typing import Any

import numpy as np
import torch
from numba import carray, types
from numba.extending import intrinsic

from decentral.compiled import jit
from decentral.compression.compiled_passes import load_difference

BLOCK, WIDE_BLOCK = 64, 256
CHUNK = 2048
"""Numbers that a pass holds in the core's cache."""
OFFSETS = tuple(0.5 if bits == 1 else 2.0 ** (bits - 1) - 1 for bits in range(17))
"""Code minus level, by the number of bits."""
TWO_BIT_UNIT = 0.4
LEAST_SCALE, MOST_SCALE = 2.0**-120, 2.0**126
"""Between these, a scale and its reciprocal are normal numbers."""
ZERO = {torch.float32: np.zeros(1, np.float32), torch.float64: np.zeros(1, np.float64)}
"""Tells a pass the dtype of its vectors."""


@intrinsic  # type: ignore[untyped-decorator]
def _to_pointer(_typing: Any, _address: Any) -> Any:
    def generate(context: Any, builder: Any, _signature: Any, arguments: Any) -> Any:
        return builder.inttoptr(arguments[0], context.get_value_type(types.voidptr))

    return types.voidptr(types.intp), generate


@jit
def encode(like: Any, bits: Any, size: Any, values_at: Any, reference_at: Any, out_at: Any) -> None:
    """Write the message of `values - reference`; an address of 0 stands for no reference."""
    block = WIDE_BLOCK if bits == 16 else BLOCK
    values = carray(_to_pointer(values_at), size, like.dtype)
    reference = carray(_to_pointer(reference_at), size if reference_at else 0, like.dtype)
    scales = carray(_to_pointer(out_at), -(-size // block), np.uint16)
    packed = carray(_to_pointer(out_at + 2 * scales.size), (size * bits + 7) // 8, np.uint8)
    work = np.empty(2 * CHUNK, np.float32)
    for start in range(0, size, CHUNK):
        count = min(CHUNK, size - start)
        padded = count + -count % block
        load_difference(work[:count], values, reference, start)
        work[count:padded] = 0
        own = scales[start // block : (start + padded) // block]
        if bits == 1:
            _round_to_signs(work, own, count)
        elif bits == 2:
            _round_to_four(work, own)
        else:
            _round_to_many(work, own, block, np.float32(1 / OFFSETS[bits]))
        _pack(work, count, bits, packed[start * bits // 8 :])


@jit
def add(like: Any, bits: Any, size: Any, target_at: Any, packed_at: Any, factor: Any) -> None:
    """Compute `target += factor * decoded`."""
    block = WIDE_BLOCK if bits == 16 else BLOCK
    target = carray(_to_pointer(target_at), size, like.dtype)
    scales = carray(_to_pointer(packed_at), -(-size // block), np.uint16)
    packed = carray(_to_pointer(packed_at + 2 * scales.size), (size * bits + 7) // 8, np.uint8)
    weight, offset = like.dtype.type(factor), np.float32(OFFSETS[bits])
    if bits == 16:
        _add_blocks(target, packed.view(np.uint16), scales, block, offset, weight)
        return
    work = np.empty(2 * CHUNK, np.uint8)
    for start in range(0, size, CHUNK):
        count = min(CHUNK, size - start)
        codes, into, spare, width = packed[start * bits // 8 :], work[:CHUNK], work[CHUNK:], 4
        while width >= bits:  # each byte becomes two
            pairs, shift, mask = into.view(np.uint16), np.uint16(width), np.uint16((1 << width) - 1)
            for i in range(-(-count * bits // (2 * width))):
                pairs[i] = (codes[i] & mask) | (codes[i] >> shift << np.uint16(8))
            codes, into, spare, width = into, spare, into, width // 2
        _add_blocks(target[start : start + count], codes, scales[start // block :], block, offset, weight)


@jit
def add_difference(like: Any, size: Any, target_at: Any, packed_at: Any, subtracted_at: Any, factor: Any) -> None:
    """Compute `target += factor * (decoded - subtracted)` at 16 bits, without differences that may be rounding."""
    target, blocks = carray(_to_pointer(target_at), size, like.dtype), -(-size // WIDE_BLOCK)
    one = carray(_to_pointer(packed_at), blocks + size, np.uint16)
    other = carray(_to_pointer(subtracted_at), blocks + size, np.uint16)
    weight, offset, head = like.dtype.type(factor), np.float32(OFFSETS[16]), np.uint64(blocks)
    for b in range(blocks):
        u, v = _widen(one[b]), _widen(other[b])
        for i in range(np.uint64(b * WIDE_BLOCK), np.uint64(min((b + 1) * WIDE_BLOCK, size))):
            difference = (np.float32(one[head + i]) - offset) * u - (np.float32(other[head + i]) - offset) * v
            target[i] += weight * (np.float32(0) if abs(difference) <= (u + v) * np.float32(2) else difference)


@jit
def _add_blocks(target: Any, codes: Any, scales: Any, block: Any, offset: Any, weight: Any) -> None:
    for b in range(-(-target.size // block)):
        scale, first = _widen(scales[b]), np.uint64(b * block)
        for i in range(first, min(first + np.uint64(block), np.uint64(target.size))):
            target[i] += weight * ((np.float32(codes[i]) - offset) * scale)


@jit
def _round_to_many(work: Any, scales: Any, block: Any, unit: Any) -> None:
    """Replace the numbers of each block by their levels, and write its scale; as the next two do."""
    keys = work.view(np.uint32)
    for b in range(scales.size):
        first, end, top = np.uint64(b * block), np.uint64((b + 1) * block), np.uint32(0)
        for i in range(first, end):
            top = max(top, np.uint32(keys[i] & np.uint32(0x7FFFFFFF)))
        scales[b] = _narrow(np.uint32(top).view(np.float32) * unit)
        inverse = _invert(scales[b])
        for i in range(first, end):
            work[i] = np.rint(work[i] * inverse) if inverse else np.float32(0)


@jit
def _round_to_four(work: Any, scales: Any) -> None:
    keys, one = work.view(np.uint32), np.uint32(1)
    for b in range(scales.size):
        first, top, squares = np.uint64(b * BLOCK), np.uint32(0), np.int32(0)
        for i in range(first, first + np.uint64(BLOCK)):  # the sign goes last, so that magnitudes are compared
            top = max(top, np.uint32(keys[i] << one | keys[i] >> np.uint32(31)))
        extreme = np.uint32(top >> one | top << np.uint32(31)).view(np.float32)
        inverse = _invert(_narrow(extreme * np.float32(TWO_BIT_UNIT)))
        for i in range(first, first + np.uint64(BLOCK)):
            level = min(max(np.rint(work[i] * inverse), np.float32(-1)), np.float32(2)) if inverse else np.float32(0)
            work[i + np.uint64(CHUNK)] = level * work[i]
            work[i] = level
            squares = np.int32(squares + np.int32(level * level))
        scales[b] = _narrow(_sum_halves(work, first + np.uint64(CHUNK)) / np.float32(squares or 1))


@jit
def _round_to_signs(work: Any, scales: Any, count: Any) -> None:
    for i in range(scales.size * BLOCK):
        work[CHUNK + i] = abs(work[i])
        work[i] = np.float32(0.5) if work[i] > 0 else np.float32(-0.5)
    for b in range(scales.size):
        mean = _sum_halves(work, np.uint64(CHUNK + b * BLOCK)) / np.float32(min(BLOCK, count - b * BLOCK))
        scales[b] = _narrow(mean * np.float32(2))


@jit
def _sum_halves(work: Any, first: Any) -> Any:
    """Return the sum of the block at `first`, by adding its upper half to the lower until one number is left."""
    for half in (32, 16, 8, 4, 2, 1):
        for i in range(half):
            work[first + np.uint64(i)] += work[first + np.uint64(i + half)]
    return work[first]


@jit
def _pack(work: Any, count: Any, bits: Any, packed: Any) -> None:
    """Write the codes of the levels `work[:count]`."""
    offset = np.float32(OFFSETS[bits])
    if bits == 16:
        words = packed[: 2 * count].view(np.uint16)
        for i in range(count):
            words[i] = np.int32(work[i] + offset)
        return
    codes, spare = work[CHUNK:].view(np.uint8), work[:CHUNK].view(np.uint8)
    for i in range(count):
        codes[i] = np.int32(work[i] + offset)
    while bits < 8:  # each two bytes become one
        codes[count] = 0
        pairs, shift, count = codes.view(np.uint16), np.uint16(8 - bits), (count + 1) // 2
        for i in range(count):
            spare[i] = pairs[i] | pairs[i] >> shift
        codes, spare, bits = spare, codes, 2 * bits
    for i in range(count):
        packed[i] = codes[i]


@jit
def _narrow(scale: Any) -> Any:
    """Return the bits of a float32 scale as bfloat16, rounded away from zero."""
    if not abs(scale) < MOST_SCALE:
        return np.uint16(0x7FC0)
    return np.uint16(0 if abs(scale) < LEAST_SCALE else (np.int64(np.float32(scale).view(np.uint32)) + 0xFFFF) >> 16)


@jit
def _widen(pattern: Any) -> Any:
    return np.uint32(np.uint32(pattern) << np.uint32(16)).view(np.float32)


@jit
def _invert(pattern: Any) -> Any:
    """Return the reciprocal of a scale, or 0 if that is 0 or NaN."""
    scale = _widen(pattern)
    return np.float32(1) / scale if abs(scale) > 0 else np.float32(0)
