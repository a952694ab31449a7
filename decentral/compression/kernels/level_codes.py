"""Device functions that write and read a message of `BlockLevels`, with the bytes of `block_levels.py`.

Each takes the N numbers from `first` on, of a message for `size` numbers of BITS bits. A message may begin at any
address, so it is read and written byte by byte.
"""

import decentral.compression.block_levels as block_levels
from decentral.compression.kernels.device_functions import magnitude_keys
from decentral.compression.kernels.launch import kernel, tl

BLOCK = tl.constexpr(block_levels.BLOCK)
WIDE_BLOCK = tl.constexpr(block_levels.WIDE_BLOCK)
HALVINGS = tl.constexpr(block_levels.BLOCK.bit_length() - 1)
TWO_BIT_UNIT = tl.constexpr(block_levels.TWO_BIT_UNIT)
LEAST_SCALE = tl.constexpr(block_levels.LEAST_SCALE)
MOST_SCALE = tl.constexpr(block_levels.MOST_SCALE)
NAN = tl.constexpr(0x7FC00000)
ROUNDING_TERM = tl.constexpr(1.5 * 2**23)  # a sum with it has no bits for a fraction


@kernel
def write_blocks(
    message: tl.tensor, values: tl.tensor, first: tl.tensor, size: tl.tensor, BITS: tl.constexpr, N: tl.constexpr
) -> None:
    """Encode `values: (N,)` into their part of a message."""
    LENGTH: tl.constexpr = WIDE_BLOCK if BITS == 16 else BLOCK
    OFFSET: tl.constexpr = 0.5 if BITS == 1 else (1 << (BITS - 1)) - 1.0
    ROWS: tl.constexpr = N // LENGTH
    inside = first + tl.arange(0, N) < size
    blocks = tl.reshape(tl.where(inside, values, 0.0), [ROWS, LENGTH])
    if BITS == 1:
        counts = tl.minimum(size - first - tl.arange(0, ROWS) * LENGTH, LENGTH).to(tl.float32)
        scales = _round_scales(tl.div_rn(sum_halves(tl.abs(blocks), ROWS), counts) * 2.0)
        levels = tl.where(blocks > 0, 0.5, -0.5)
    elif BITS == 2:
        estimates = _round_scales(_find_extremes(blocks) * TWO_BIT_UNIT)
        levels = tl.minimum(tl.maximum(_round_levels(blocks, estimates), -1.0), 2.0)
        squares = tl.maximum(tl.sum(levels * levels, 1), 1.0)  # exact in any order
        scales = _round_scales(tl.div_rn(sum_halves(levels * blocks, ROWS), squares))
    else:
        largest = tl.max(magnitude_keys(blocks), 1).to(tl.float32, bitcast=True)  # as integers, NaN is the largest
        scales = _round_scales(largest * (1 / OFFSET))
        levels = _round_levels(blocks, scales)
    codes = tl.where(inside, tl.reshape(levels + OFFSET, [N]).to(tl.int32), 0)
    scale_count = (size - 1) // LENGTH + 1
    # Other threads of this program may read the same bytes, in an earlier or a later operation of the pass.
    tl.debug_barrier()
    _store_integers(message, scales.to(tl.int32, bitcast=True) >> 16, first // LENGTH, scale_count, 16, ROWS)
    _store_integers(message + 2 * scale_count, codes, first, size, BITS, N)
    tl.debug_barrier()


@kernel
def add_decoded(
    total: tl.tensor,
    message: tl.tensor,
    factor: tl.tensor,
    first: tl.tensor,
    size: tl.tensor,
    BITS: tl.constexpr,
    N: tl.constexpr,
) -> tl.tensor:
    """Return `total + factor * decoded`, `(N,)`."""
    values, _ = _read_blocks(message, first, size, BITS, N)
    return total + tl.reshape(values, [N]) * factor


@kernel
def add_difference(
    total: tl.tensor,
    message: tl.tensor,
    subtracted: tl.tensor,
    factor: tl.tensor,
    first: tl.tensor,
    size: tl.tensor,
    BITS: tl.constexpr,
    N: tl.constexpr,
) -> tl.tensor:
    """Return `total + factor * (message - subtracted)`, `(N,)`, as `BlockLevels.add_difference_` computes it."""
    values, scales = _read_blocks(message, first, size, BITS, N)
    others, other_scales = _read_blocks(subtracted, first, size, BITS, N)
    if BITS == 16:
        difference = values - others
        difference = tl.where(tl.abs(difference) <= (scales + other_scales) * 2.0, 0.0, difference)
        total = total + tl.reshape(difference, [N]) * factor
    else:
        total = total + tl.reshape(values, [N]) * factor - tl.reshape(others, [N]) * factor
    return total


@kernel
def _read_blocks(
    message: tl.tensor, first: tl.tensor, size: tl.tensor, BITS: tl.constexpr, N: tl.constexpr
) -> tl.tuple:
    """Return the decoded numbers, a block in each row, and the scales `(rows, 1)`."""
    LENGTH: tl.constexpr = WIDE_BLOCK if BITS == 16 else BLOCK
    OFFSET: tl.constexpr = 0.5 if BITS == 1 else (1 << (BITS - 1)) - 1.0
    scale_count = (size - 1) // LENGTH + 1
    patterns = _load_integers(message, first // LENGTH, scale_count, 16, N // LENGTH)
    scales = (patterns << 16).to(tl.float32, bitcast=True)[:, None]
    levels = _load_integers(message + 2 * scale_count, first, size, BITS, N).to(tl.float32) - OFFSET
    return tl.reshape(levels, [N // LENGTH, LENGTH]) * scales, scales


@kernel
def _load_integers(
    memory: tl.tensor, first: tl.tensor, count: tl.tensor, BITS: tl.constexpr, N: tl.constexpr
) -> tl.tensor:
    """Return N of `count` packed integers, from the index `first` on, as int32."""
    start = memory + first * BITS // 8
    if BITS == 16:
        at = tl.arange(0, N)
        low = tl.load(start + 2 * at, mask=at < count - first, other=0).to(tl.int32)
        high = tl.load(start + 2 * at + 1, mask=at < count - first, other=0).to(tl.int32)
        integers = low | (high << 8)
    else:
        at = tl.arange(0, N * BITS // 8)
        packed = tl.load(start + at, mask=at * (8 // BITS) < count - first, other=0).to(tl.int32)
        integers = tl.reshape(packed[:, None] >> (tl.arange(0, 8 // BITS) * BITS)[None, :], [N]) & ((1 << BITS) - 1)
    return integers


@kernel
def _store_integers(
    memory: tl.tensor, integers: tl.tensor, first: tl.tensor, count: tl.tensor, BITS: tl.constexpr, N: tl.constexpr
) -> None:
    """Write N of `count` packed integers, from the index `first` on."""
    start = memory + first * BITS // 8
    if BITS == 16:
        at = tl.arange(0, N)
        tl.store(start + 2 * at, integers.to(tl.uint8), mask=at < count - first)
        tl.store(start + 2 * at + 1, (integers >> 8).to(tl.uint8), mask=at < count - first)
    else:
        at = tl.arange(0, N * BITS // 8)
        shifted = tl.reshape(integers, [N * BITS // 8, 8 // BITS]) << (tl.arange(0, 8 // BITS) * BITS)[None, :]
        tl.store(start + at, tl.sum(shifted, 1).to(tl.uint8), mask=at * (8 // BITS) < count - first)


@kernel
def sum_halves(blocks: tl.tensor, ROWS: tl.constexpr) -> tl.tensor:
    """Return the sum of each row, in the order of main memory. A sum of two numbers has only one order."""
    for halving in tl.static_range(1, HALVINGS + 1):
        blocks = tl.sum(tl.reshape(blocks, [ROWS, 2, BLOCK >> halving]), 1)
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
    levels = (blocks * tl.div_rn(1.0, scales)[:, None] + ROUNDING_TERM) - ROUNDING_TERM
    return tl.where(tl.abs(scales)[:, None] > 0, levels, 0.0)
