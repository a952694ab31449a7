"""The rotation of `rotation.py` on one tile, for other loops.

H mixes the rows of a block of 8 x 8 elements, and its columns. Columns cost shuffles, and so would transposing the
result back. So a rotated block stays transposed.
"""

from typing import Any

import numpy as np

from decentral.compiled import subroutine
from decentral.primitives.loops.floats import from_bits, to_bits
from decentral.primitives.loops.random_words import draw_word
from decentral.primitives.loops.tiles import BLOCKS, LANES, load_eight, store_eight, tile_step
from decentral.primitives.quantizer import BLOCK
from decentral.primitives.rotation import STEP_STRIDE

u32 = np.uint32
_LANE_SHIFTS = np.array([128 >> lane for lane in range(LANES)], u32)
"""Factors that move a lane's bits to the top of their bytes. numba would widen a shift by a variable to 64 bits."""


@tile_step
def draw_signs(tile: Any, step: Any, size: Any, first_block: Any, skipped: Any) -> None:
    """Write the two words of signs of each block of a tile, which follows `skipped` blocks of its piece.

    The tiles of a piece must come in order, since the signs of many are drawn at once.
    """
    ahead = 2 * skipped % tile.drawn_signs.size
    if ahead == 0:
        seed = draw_word(u32(step * STEP_STRIDE + size), u32(0), u32(0))
        for word in range(tile.drawn_signs.size):
            tile.drawn_signs[word] = draw_word(u32(2 * (first_block + skipped) + word), seed, u32(0))
    for word in range(2 * BLOCKS):
        tile.signs[word] = tile.drawn_signs[np.uintp(ahead + word)]


@tile_step
def rotate(tile: Any) -> None:
    """Rotate the tile's `others`, which this overwrites, into its `values`."""
    for block in range(BLOCKS):
        low, high = tile.signs[2 * block], tile.signs[2 * block + 1]
        for lane in range(LANES):
            column = load_eight(tile.others, block * BLOCK + lane, LANES)
            store_eight(tile.others, block * BLOCK + lane, LANES, _mix_eight(_flip_eight(column, low, high, lane)))
    for block in range(BLOCKS):
        for lane in range(LANES):
            row = load_eight(tile.others, block * BLOCK + lane * LANES, 1)
            store_eight(tile.values, block * BLOCK + lane, LANES, _mix_eight(row))


@tile_step
def begin_rotating_back(tile: Any, block: Any, lane: Any, row: Any) -> None:
    """Take a lane of a rotated block. Call it within the loop that computes the lanes, and then `end_rotating_back`."""
    store_eight(tile.others, block * BLOCK + lane * LANES, 1, _mix_eight(row))


@tile_step
def end_rotating_back(tile: Any) -> None:
    """Leave in the tile's `others` 64 times what `rotate` would turn into the lanes."""
    for block in range(BLOCKS):
        low, high = tile.signs[2 * block], tile.signs[2 * block + 1]
        for lane in range(LANES):
            column = load_eight(tile.others, block * BLOCK + lane, LANES)
            store_eight(tile.others, block * BLOCK + lane, LANES, _flip_eight(_mix_eight(column), low, high, lane))


@subroutine
def _mix_eight(eight: Any) -> Any:
    a, b, c, d, e, f, g, h = eight
    a, b, c, d, e, f, g, h = a + b, a - b, c + d, c - d, e + f, e - f, g + h, g - h
    a, b, c, d, e, f, g, h = a + c, b + d, a - c, b - d, e + g, f + h, e - g, f - h
    return a + e, b + f, c + g, d + h, a - e, b - f, c - g, d - h


@subroutine
def _flip_eight(column: Any, low: Any, high: Any, lane: Any) -> Any:
    """Give a block's column the signs that its two words have for it."""
    shift = _LANE_SHIFTS[lane]
    return _flip_four(column[:4], u32(low * shift)) + _flip_four(column[4:], u32(high * shift))


@subroutine
def _flip_four(x: Any, word: Any) -> Any:
    return _flip(x[0], word << 24), _flip(x[1], word << 16), _flip(x[2], word << 8), _flip(x[3], word)


@subroutine
def _flip(value: Any, sign: Any) -> Any:
    return from_bits(to_bits(value) ^ (sign & 0x80000000))
