"""Emits the instructions of a kernel that write and read the blocks of a message of `BlockLevels`.

`block_levels.py` describes the format, and has the same arithmetic in torch. Both must give the same bits.
"""

from operator import add
from typing import Any, NamedTuple

from decentral.compression.block_levels import BLOCK, LEAST_SCALE, MOST_SCALE, OFFSETS, TWO_BIT_UNIT
from decentral.compression.fusion.lanes import FLOAT32, INT8, INT16, INT32, Lanes

_NAN = 0x7FC00000


class BlockAddresses(NamedTuple):
    """The addresses of a block's scale and of its codes, as LLVM values of int64."""

    scale: Any
    codes: Any


def write_block(values: Lanes, mask: Lanes, count: Lanes, bits: int, at: BlockAddresses) -> None:
    """Emit the instructions that encode a block, and store its scale and codes at the addresses `at`.

    Args:
        values: the block's numbers, as float32.
        mask: int32, with all bits set in the lanes before the vector's end, and 0 in the others.
        count: the number of lanes before the vector's end, as float32.
    """
    values = (values.view(INT32) & mask).view(FLOAT32)
    if bits == 1:
        scale = _round_scale(abs(values).fold(add) / count * 2)
        levels = values.fill(0.5).where(values > 0, -0.5)
    elif bits == 2:
        estimate = _round_scale(_find_extreme(values) * TWO_BIT_UNIT)
        levels = _round_levels(values, estimate).maximum(-1).minimum(2)
        scale = _round_scale((levels * values).fold(add) / (levels * levels).fold(add).maximum(1))
    else:
        largest = abs(values).view(INT32).fold(Lanes.maximum).view(FLOAT32)  # as integers, NaN is the largest
        scale = _round_scale(largest * (1 / OFFSETS[bits]))
        levels = _round_levels(values, scale)
    (scale.view(INT32) >> 16).convert(INT16).store(at.scale)
    codes = (levels + OFFSETS[bits]).convert(INT32)
    pack_codes(codes & mask if bits < 8 else codes, bits).store(at.codes)


def read_part(builder: Any, bits: int, at: BlockAddresses) -> tuple[Lanes, Lanes]:
    """Emit the instructions that decode 64 numbers of a block; return them and their scale, as float32."""
    scale = (Lanes.load(builder, at.scale, INT16).convert(INT32) << 16).view(FLOAT32)
    return (load_codes(builder, bits, at.codes).convert(FLOAT32) - OFFSETS[bits]) * scale, scale


def load_codes(builder: Any, bits: int, address: Any) -> Lanes:
    """Emit the instructions that read 64 packed integers of `bits` bits; return them as int32."""
    if bits >= 8:
        return Lanes.load(builder, address, INT16 if bits == 16 else INT8, BLOCK).convert(INT32)
    words = Lanes.load(builder, address, INT32, BLOCK * bits // 32)
    shifts = Lanes.of_constants(builder, INT32, [lane * bits % 32 for lane in range(BLOCK)])
    word_of_lane = words.pick([lane * bits // 32 for lane in range(BLOCK)])
    return (word_of_lane >> shifts) & ((1 << bits) - 1)


def _find_extreme(values: Lanes) -> Lanes:
    """Return the number of the largest magnitude, with its sign.

    With the sign rotated to the lowest bit, the bits of floats compare as their magnitudes do.
    """
    keys = values.view(INT32)
    largest = (keys << 1 | keys >> 31).fold(Lanes.maximum)
    return (largest >> 1 | largest << 31).view(FLOAT32)


def _round_scale(scale: Lanes) -> Lanes:
    """Round a scale to bfloat16, away from zero."""
    rounded = (scale.view(INT32) + 0xFFFF) & ~0xFFFF
    rounded = rounded.fill(0).where(abs(scale) < LEAST_SCALE, rounded)
    return rounded.where(abs(scale) < MOST_SCALE, _NAN).view(FLOAT32)


def _round_levels(values: Lanes, scale: Lanes) -> Lanes:
    return (values * (scale.fill(1) / scale)).round().where(abs(scale) > 0, 0)


def pack_codes(codes: Lanes, bits: int) -> Lanes:
    """Pack integers of `bits` bits without gaps, the first one into the lowest bits."""
    codes = codes.convert(INT16 if bits == 16 else INT8)
    while bits < 8:  # each two bytes become one
        pairs = codes.view(INT16, len(codes) // 2)
        codes = (pairs | (pairs >> (8 - bits))).convert(INT8)
        bits *= 2
    return codes
