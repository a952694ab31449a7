"""Device functions of the block quantizer with short scales, with the bits of `quantizer.py`. A block is a row."""

import decentral.primitives.quantizer as definition
from decentral.primitives.kernels.device_functions import divide, magnitude_keys, square_root
from decentral.primitives.kernels.launch import kernel, tl

BLOCK = tl.constexpr(definition.BLOCK)
WIDE_BLOCK = tl.constexpr(definition.WIDE_BLOCK)
FIRST_ESTIMATE = tl.constexpr(definition.FIRST_ESTIMATE)
LEAST_SCALE = tl.constexpr(definition.LEAST_SCALE)
MOST_SCALE = tl.constexpr(definition.MOST_SCALE)
WITHIN_LEVELS = tl.constexpr(definition.WITHIN_LEVELS)
TWO_BIT_SQUARES = tl.constexpr(definition.TWO_BIT_SQUARES)
LEAST_SUM = tl.constexpr(definition.LEAST_SUM)
NAN = tl.constexpr(0x7FC00000)
BFLOAT16_NAN = tl.constexpr(0x7FC0)
ROUNDING_TERM = tl.constexpr(1.5 * 2**23)  # a sum with it has no bits for a fraction


@kernel
def round_blocks(blocks: tl.tensor, size: tl.tensor, BITS: tl.constexpr, ROWS: tl.constexpr) -> tl.tuple:
    """Return the levels and the scales of `sweep.QUANTIZERS[BITS]`. Zeros follow the first `size` elements."""
    if BITS == 1:
        counts = tl.minimum(size - tl.arange(0, ROWS) * BLOCK, BLOCK).to(tl.float32)
        scales = _round_scales(divide(_sum_halves(tl.abs(blocks), ROWS, 6), counts) * 2.0)
        levels = tl.where(blocks > 0, 0.5, -0.5)
    elif BITS == 2:
        estimates = _round_scales(_find_extremes(blocks) * FIRST_ESTIMATE)
        levels = tl.minimum(tl.maximum(_round_levels(blocks, estimates), -1.0), 2.0)
        squares = tl.maximum(tl.sum(levels * levels, 1), 1.0)  # exact in any order
        scales = _round_scales(divide(_sum_halves(levels * blocks, ROWS, 6), squares))
    else:
        largest = tl.max(magnitude_keys(blocks), 1).to(tl.float32, bitcast=True)  # as integers, NaN is the largest
        scales = _round_scales(largest * (1 / ((1 << (BITS - 1)) - 1.0)))
        levels = _round_levels(blocks, scales)
    return levels, scales


@kernel
def fit_unbiased(values: tl.tensor, BITS: tl.constexpr, ROWS: tl.constexpr) -> tl.tuple:
    """Return the codes of the rule `unbiased`, and the bits of each block's scale in bfloat16, `(ROWS, 1)`."""
    HALF: tl.constexpr = 2.0 ** (BITS - 1)
    largest = tl.max(magnitude_keys(values), 1).to(tl.float32, bitcast=True)  # as integers, NaN is the largest
    largest = clamp_below(largest, LEAST_SCALE)
    units = values * divide(1.0, largest)[:, None]
    squares = _sum_eights(units * units, ROWS)
    if BITS == 2:
        gains = square_root(divide(1.0, clamp_below(squares, LEAST_SUM)) * TWO_BIT_SQUARES)
        unrounded = units * gains[:, None] + HALF
    else:
        unrounded = units * (HALF * WITHIN_LEVELS) + HALF
    codes = tl.where(unrounded > 0, tl.minimum(unrounded, 2 * HALF - 1), 0.0).to(tl.int32)
    projections = _sum_eights(to_levels(codes, BITS) * units, ROWS)
    scales = divide(squares, clamp_below(projections, LEAST_SUM)) * largest
    scale_bits = tl.where(scales < MOST_SCALE, (scales.to(tl.int32, bitcast=True) + 0x8000) >> 16, BFLOAT16_NAN)
    return codes, scale_bits[:, None]


@kernel
def to_levels(codes: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    return codes.to(tl.float32) - (2.0 ** (BITS - 1) - 0.5)


@kernel
def clamp_below(values: tl.tensor, least: tl.tensor) -> tl.tensor:
    """Return the maximum with a bound. NaN stays, as in torch; `tl.maximum` would replace it."""
    return tl.where(values < least, least, values)


@kernel
def _sum_eights(blocks: tl.tensor, ROWS: tl.constexpr) -> tl.tensor:
    return _sum_halves(tl.reshape(_sum_halves(tl.reshape(blocks, [ROWS * 8, 8]), ROWS * 8, 3), [ROWS, 8]), ROWS, 3)


@kernel
def _sum_halves(blocks: tl.tensor, ROWS: tl.constexpr, HALVINGS: tl.constexpr) -> tl.tensor:
    """Return the sum of each row of 2^HALVINGS, in the definition's order. A sum of two numbers has only one."""
    for halving in tl.static_range(1, HALVINGS + 1):
        blocks = tl.sum(tl.reshape(blocks, [ROWS, 2, 1 << (HALVINGS - halving)]), 1)
    return tl.reshape(blocks, [ROWS])


@kernel
def _find_extremes(blocks: tl.tensor) -> tl.tensor:
    """Return each row's number of the largest magnitude. With the sign rotated to the end, bits order as magnitudes."""
    keys = blocks.to(tl.uint32, bitcast=True)
    largest = tl.max((keys << 1) | (keys >> 31), 1)
    return ((largest >> 1) | (largest << 31)).to(tl.float32, bitcast=True)


@kernel
def _round_scales(scales: tl.tensor) -> tl.tensor:
    """Round scales to bfloat16, away from zero."""
    rounded = (scales.to(tl.int32, bitcast=True) + 0xFFFF) & -0x10000
    rounded = tl.where(tl.abs(scales) < LEAST_SCALE, 0, rounded)
    return tl.where(tl.abs(scales) < MOST_SCALE, rounded, NAN).to(tl.float32, bitcast=True)


@kernel
def _round_levels(blocks: tl.tensor, scales: tl.tensor) -> tl.tensor:
    levels = (blocks * divide(1.0, scales)[:, None] + ROUNDING_TERM) - ROUNDING_TERM
    return tl.where(tl.abs(scales)[:, None] > 0, levels, 0.0)
