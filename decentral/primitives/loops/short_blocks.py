"""The block quantizer with short scales on one tile, for the loops of trees and streams. `quantizer.py` has the rules.

Each rule turns the tile's `values` into its `codes` and `scales`, and may overwrite `others`.
"""

from typing import Any

import numpy as np

from decentral.compiled import subroutine
from decentral.primitives.loops.floats import from_bits, to_bits
from decentral.primitives.loops.tiles import BLOCKS, LANES, load_eight, multiply_eight, sum_eight, tile_step
from decentral.primitives.quantizer import (
    BLOCK,
    FIRST_ESTIMATE,
    LEAST_SCALE,
    LEAST_SUM,
    MOST_SCALE,
    TWO_BIT_SQUARES,
    WIDE_BLOCK,
    WITHIN_LEVELS,
)

f32 = np.float32
u32 = np.uint32
_LANE_BITS = np.array([0x01010101 << lane for lane in range(LANES)], u32)


@tile_step
def round_to_largest(tile: Any, highest: Any) -> None:
    """Apply the rule `largest` to blocks of 64."""
    for block in range(BLOCKS):
        tile.scales[block] = _shorten_upward(_find_largest(tile.values, block * BLOCK, BLOCK) * f32(1 / highest))
        tile.gains[block] = f32(1) / tile.scales[block]
    for block in range(BLOCKS):
        scale, gain = tile.scales[block], tile.gains[block]
        for i in range(block * BLOCK, (block + 1) * BLOCK):
            tile.codes[i] = np.int32(_round_to_steps(tile.values[i], scale, gain) + f32(highest))


@tile_step
def round_wide_block(tile: Any, codes: Any, highest: Any) -> None:
    """Apply the rule `largest` to a tile that is one wide block, and write as many codes as there is room for."""
    scale = _shorten_upward(_find_largest(tile.values, 0, WIDE_BLOCK) * f32(1 / highest))
    tile.scales[0] = scale
    for i in range(codes.size):
        codes[i] = np.int32(_round_to_steps(tile.values[i], scale, f32(1) / scale) + f32(highest))


@tile_step
def round_to_signs(tile: Any, size: Any) -> None:
    """Apply the rule `mean` to a tile of which `size` elements exist. Its `codes` are packed already, eight a byte."""
    for block in range(BLOCKS):
        low = high = u32(0)
        for lane in range(LANES):
            a, b, c, d, e, f, g, h = load_eight(tile.values, block * BLOCK + lane, LANES)
            low = u32(low | u32(_mark_positive(a, b, c, d) & _LANE_BITS[lane]))
            high = u32(high | u32(_mark_positive(e, f, g, h) & _LANE_BITS[lane]))
            magnitudes = abs(a), abs(b), abs(c), abs(d), abs(e), abs(f), abs(g), abs(h)
            tile.products[block * LANES + lane] = sum_eight(magnitudes)
        tile.code_quads[2 * block] = low
        tile.code_quads[2 * block + 1] = high
    for block in range(BLOCKS):
        mean = _sum_lanes(tile.products, block) / f32(min(size - block * BLOCK, BLOCK))
        tile.scales[block] = _shorten_upward(mean * f32(2))


@tile_step
def fit_least_squares(tile: Any) -> None:
    """Apply the rule `least squares`."""
    for block in range(BLOCKS):
        key = u32(0)
        for i in range(BLOCK):  # with the sign rotated to the lowest bit, the bits compare as the magnitudes do
            word = u32(to_bits(tile.values[block * BLOCK + i]))
            key = max(key, u32(u32(word << u32(1)) | word >> u32(31)))
        tile.scales[block] = _shorten_upward(from_bits(key >> u32(1) | key << u32(31)) * f32(FIRST_ESTIMATE))
        tile.gains[block] = f32(1) / tile.scales[block]
    for block in range(BLOCKS):
        estimate, gain = tile.scales[block], tile.gains[block]
        for lane in range(LANES):
            first = block * BLOCK + lane
            for row in range(8):
                i = first + row * LANES
                tile.others[i] = _clamp(_round_to_steps(tile.values[i], estimate, gain), f32(-1), f32(2))
            levels = load_eight(tile.others, first, LANES)
            values = load_eight(tile.values, first, LANES)
            tile.products[block * LANES + lane] = sum_eight(multiply_eight(levels, values))
            tile.squares[block * LANES + lane] = sum_eight(multiply_eight(levels, levels))
    for i in range(BLOCKS * BLOCK):
        tile.codes[i] = np.int32(tile.others[i] + f32(1))
    for block in range(BLOCKS):
        fitted = _sum_lanes(tile.products, block) / max(_sum_lanes(tile.squares, block), f32(1))
        tile.scales[block] = _shorten_upward(fitted)


@tile_step
def fit_unbiased(tile: Any, bits: Any) -> None:
    """Apply the rule `unbiased` to blocks that are transposed, as `rotate` leaves them. Their codes are in order."""
    half = f32(1 << bits - 1)
    for block in range(BLOCKS):
        largest = _find_largest(tile.values, block * BLOCK, BLOCK)
        tile.scales[block] = f32(LEAST_SCALE) if largest < f32(LEAST_SCALE) else largest
        tile.inverses[block] = f32(1) / tile.scales[block]
        tile.gains[block] = half * f32(WITHIN_LEVELS)
    for turn in range(2 if bits == 2 else 1):  # at 2 bits, the first turn only finds the squares
        for block in range(BLOCKS * turn):
            tile.gains[block] = np.sqrt(f32(1) / _sum_above_zero(tile.squares, block) * f32(TWO_BIT_SQUARES))
        for block in range(BLOCKS):
            inverse, gain = tile.inverses[block], tile.gains[block]
            for lane in range(LANES):
                units = multiply_eight(load_eight(tile.values, block * BLOCK + lane, LANES), _repeat(inverse))
                low, a, b, c, d = _round_four(units[:4], gain, half)
                high, e, f, g, h = _round_four(units[4:], gain, half)
                group = block * LANES + lane
                tile.code_quads[np.uintp(2 * group)] = low
                tile.code_quads[np.uintp(2 * group + 1)] = high
                tile.squares[group] = sum_eight(multiply_eight(units, units))
                tile.products[group] = sum_eight(multiply_eight((a, b, c, d, e, f, g, h), units))
    for block in range(BLOCKS):
        scale = _sum_lanes(tile.squares, block) / _sum_above_zero(tile.products, block) * tile.scales[block]
        tile.scales[block] = _cut_to_bfloat16(scale, 0x8000) if scale < f32(MOST_SCALE) else f32(np.nan)


@subroutine
def decode_eight(tile: Any, block: Any, lane: Any, bits: Any, scale: Any) -> Any:
    """Return the values of eight consecutive codes of `fit_unbiased`, which are a lane of a transposed block."""
    lowest = f32(0.5) - f32(1 << bits - 1)
    group = block * LANES + lane
    low = _decode_four(tile.code_quads[np.uintp(2 * group)], lowest, scale)
    return low + _decode_four(tile.code_quads[np.uintp(2 * group + 1)], lowest, scale)


@subroutine
def _decode_four(quad: Any, lowest: Any, scale: Any) -> Any:
    a, b, c, d = np.int32(quad & 255), np.int32(quad >> 8 & 255), np.int32(quad >> 16 & 255), np.int32(quad >> 24)
    return (f32(a) + lowest) * scale, (f32(b) + lowest) * scale, (f32(c) + lowest) * scale, (f32(d) + lowest) * scale


@subroutine
def _round_four(units: Any, gain: Any, half: Any) -> Any:
    """Return the codes of four elements as the bytes of a word, and then their levels."""
    last = half + half - f32(1)
    a = np.int32(_clamp(units[0] * gain + half, f32(0), last))
    b = np.int32(_clamp(units[1] * gain + half, f32(0), last))
    c = np.int32(_clamp(units[2] * gain + half, f32(0), last))
    d = np.int32(_clamp(units[3] * gain + half, f32(0), last))
    highest = half - f32(0.5)
    quad = u32(a | b << 8 | c << 16 | d << 24)
    return quad, f32(a) - highest, f32(b) - highest, f32(c) - highest, f32(d) - highest


@subroutine
def _mark_positive(a: Any, b: Any, c: Any, d: Any) -> Any:
    """Return a word with a byte for each number, whose bits are all set if that is positive."""
    return u32(0xFF * (a > 0) | 0xFF00 * (b > 0) | 0xFF0000 * (c > 0) | 0xFF000000 * (d > 0))


@subroutine
def _repeat(x: Any) -> Any:
    return x, x, x, x, x, x, x, x


@subroutine
def _find_largest(values: Any, first: Any, length: Any) -> Any:
    key = np.int32(0)
    for i in range(length):  # as integers, NaN is the largest
        key = max(key, np.int32(to_bits(values[np.uintp(first + i)]) & 0x7FFFFFFF))
    return from_bits(key)


@subroutine
def _sum_lanes(lanes: Any, block: Any) -> Any:
    return sum_eight(load_eight(lanes, block * LANES, 1))


@subroutine
def _sum_above_zero(lanes: Any, block: Any) -> Any:
    total = _sum_lanes(lanes, block)
    return f32(LEAST_SUM) if total < f32(LEAST_SUM) else total


@subroutine
def _round_to_steps(value: Any, scale: Any, inverse: Any) -> Any:
    return np.rint(value * inverse) if abs(scale) > 0 else f32(0)


@subroutine
def _clamp(value: Any, least: Any, most: Any) -> Any:
    """Return a value within two bounds; the lower one for NaN."""
    value = value if value > least else least
    return value if value < most else most


@subroutine
def _shorten_upward(scale: Any) -> Any:
    if abs(scale) < f32(LEAST_SCALE):
        return f32(0)
    return _cut_to_bfloat16(scale, 0xFFFF) if abs(scale) < f32(MOST_SCALE) else f32(np.nan)


@subroutine
def _cut_to_bfloat16(scale: Any, carry: Any) -> Any:
    return from_bits((to_bits(scale) + carry) & ~0xFFFF)
