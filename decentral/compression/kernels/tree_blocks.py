"""Device functions for blocks of the tree all-reduce, with the bits of `trees/rotation.py` and `trees/block_codes.py`.

Each works on `(BLOCKS, 64)` elements. Memory of bfloat16 is passed as int16, and so are messages below 32 bits.
"""

import decentral.compression.trees.block_codes as block_codes
import decentral.compression.trees.rotation as rotation
from decentral.compression.kernels.level_codes import BLOCK, HALVINGS, LEAST_SCALE, MOST_SCALE, sum_halves
from decentral.primitives.kernels.device_functions import divide, magnitude_keys, square_root
from decentral.primitives.kernels.launch import kernel, tl

BLOCKS = tl.constexpr(16)
"""Blocks that one program processes."""
WITHIN_LEVELS = tl.constexpr(block_codes.WITHIN_LEVELS)
TWO_BIT_SQUARES = tl.constexpr(block_codes.TWO_BIT_SQUARES)
LEAST_SUM = tl.constexpr(block_codes.LEAST_SUM)
SIGNS_PER_WORD = tl.constexpr(rotation.SIGNS_PER_WORD)
STEP_STRIDE = tl.constexpr(rotation.STEP_STRIDE)
BFLOAT16_NAN = tl.constexpr(0x7FC0)


@kernel
def load_floats(pointers: tl.tensor, inside: tl.tensor) -> tl.tensor:
    """Return floating-point numbers of any dtype as float32, and 0 outside the mask."""
    values = tl.load(pointers, mask=inside, other=0)
    if values.dtype == tl.int16:
        values = (values.to(tl.int32) << 16).to(tl.float32, bitcast=True)
    return values.to(tl.float32)


@kernel
def store_floats(pointers: tl.tensor, values: tl.tensor, inside: tl.tensor) -> None:
    """Round float32 to the nearest numbers of the memory's dtype, and store them."""
    if pointers.dtype.element_ty == tl.int16:  # in integers, since not every GPU has this rounding
        bits = values.to(tl.uint32, bitcast=True)
        patterns = tl.where(values == values, (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16, BFLOAT16_NAN)
        tl.store(pointers, patterns.to(tl.int16), mask=inside)
    else:
        tl.store(pointers, values.to(pointers.dtype.element_ty), mask=inside)


@kernel
def list_offsets() -> tl.tensor:
    """Return the offset of each of a program's elements from its first."""
    return tl.arange(0, BLOCKS)[:, None] * BLOCK + tl.arange(0, BLOCK)[None, :]


@kernel
def locate_floats(messages: tl.tensor, first: tl.tensor) -> tl.tensor:
    """Return pointers to the blocks from `first` on, in messages of 16 or 32 bits that begin at a multiple of 16."""
    return tl.multiple_of(messages + first * BLOCK, 16) + list_offsets()


@kernel
def clamp_below(values: tl.tensor, least: tl.tensor) -> tl.tensor:
    """Return the maximum with a bound. NaN stays, as in torch; `tl.maximum` would replace it."""
    return tl.where(values < least, least, values)


@kernel
def draw_signs(step: tl.tensor, size: tl.tensor, first_block: tl.tensor) -> tl.tensor:
    """Return the signs of the blocks from `first_block` on, of a parameter with `size` elements."""
    seed = _hash(step.to(tl.uint32) * STEP_STRIDE + size.to(tl.uint32))
    first_word = seed + (first_block * (BLOCK // SIGNS_PER_WORD)).to(tl.uint32)
    offsets = list_offsets().to(tl.uint32)
    bits = (_hash(first_word + offsets // SIGNS_PER_WORD) >> (offsets % SIGNS_PER_WORD)) & 1
    return tl.where(bits == 0, 1.0, -1.0)


@kernel
def multiply_by_hadamard(values: tl.tensor) -> tl.tensor:
    """Multiply each block by Hadamard's matrix."""
    for power in tl.static_range(HALVINGS):
        pairs = tl.reshape(values, [BLOCKS, BLOCK >> (power + 1), 2, 1 << power])
        # A sum of the pair's bits exchanges them within a warp. `tl.split` would go through shared memory.
        bits = pairs.to(tl.uint32, bitcast=True)
        partners = (tl.sum(bits, 2, keep_dims=True) - bits).to(tl.float32, bitcast=True)
        is_low = tl.arange(0, 2)[None, None, :, None] == 0
        values = tl.reshape(tl.where(is_low, pairs + partners, partners - pairs), [BLOCKS, BLOCK])
    return values


@kernel
def read_message(messages: tl.tensor, first: tl.tensor, count: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    """Return `count` decoded blocks of the messages from the block `first` on, and zeros after them."""
    inside = tl.arange(0, BLOCKS)[:, None] < count
    if BITS >= 16:
        values = load_floats(locate_floats(messages, first), inside)
    else:
        WORDS: tl.constexpr = BLOCK * BITS // 16
        starts = messages + first * (WORDS + 1) + tl.arange(0, BLOCKS)[:, None] * (WORDS + 1)
        positions = tl.arange(0, BLOCK)[None, :] * BITS
        words = tl.load(starts + positions // 16, mask=inside, other=0).to(tl.int32)
        codes = (words >> (positions % 16)) & ((1 << BITS) - 1)
        values = _to_levels(codes, BITS) * load_floats(starts + WORDS, inside)
    return values


@kernel
def write_levels(
    messages: tl.tensor, first: tl.tensor, count: tl.tensor, values: tl.tensor, BITS: tl.constexpr
) -> tl.tensor:
    """Write `count` blocks of the messages from the block `first` on, in at most 8 bits; return what they decode to."""
    WORDS: tl.constexpr = BLOCK * BITS // 16
    codes, scale_bits = _quantize(values, BITS)
    inside = tl.arange(0, BLOCKS)[:, None] < count
    starts = messages + first * (WORDS + 1) + tl.arange(0, BLOCKS)[:, None] * (WORDS + 1)
    shifted = codes << (tl.arange(0, BLOCK)[None, :] * BITS % 16)
    words = tl.sum(tl.reshape(shifted, [BLOCKS, WORDS, 16 // BITS]), 2)
    tl.store(starts + tl.arange(0, WORDS)[None, :], words.to(tl.int16), mask=inside)
    tl.store(starts + WORDS, scale_bits.to(tl.int16), mask=inside)
    return _to_levels(codes, BITS) * (scale_bits << 16).to(tl.float32, bitcast=True)


@kernel
def _quantize(values: tl.tensor, BITS: tl.constexpr) -> tl.tuple:
    """Return the codes, and the bits of each block's scale in bfloat16, `(BLOCKS, 1)`."""
    HALF: tl.constexpr = 2.0 ** (BITS - 1)
    largest = tl.max(magnitude_keys(values), 1).to(tl.float32, bitcast=True)  # as integers, NaN is the largest
    largest = clamp_below(largest, LEAST_SCALE)
    units = values * divide(1.0, largest)[:, None]
    squares = sum_halves(units * units, BLOCKS)
    if BITS == 2:
        gains = square_root(divide(1.0, clamp_below(squares, LEAST_SUM)) * TWO_BIT_SQUARES)
        unrounded = units * gains[:, None] + HALF
    else:
        unrounded = units * (HALF * WITHIN_LEVELS) + HALF
    codes = tl.where(unrounded > 0, tl.minimum(unrounded, 2 * HALF - 1), 0.0).to(tl.int32)
    projections = sum_halves(_to_levels(codes, BITS) * units, BLOCKS)
    scales = divide(squares, clamp_below(projections, LEAST_SUM)) * largest
    scale_bits = tl.where(scales < MOST_SCALE, (scales.to(tl.int32, bitcast=True) + 0x8000) >> 16, BFLOAT16_NAN)
    return codes, scale_bits[:, None]


@kernel
def _to_levels(codes: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    return codes.to(tl.float32) - (2.0 ** (BITS - 1) - 0.5)


@kernel
def _hash(words: tl.tensor) -> tl.tensor:
    """Apply the rounds of `rotation.MIXING` to uint32."""
    words = (words ^ (words >> 16)) * 0x7FEB352D
    words = (words ^ (words >> 15)) * 0x846CA68B
    return words ^ (words >> 16)
