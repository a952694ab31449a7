"""Emits the instructions that rotate, write and read one block of the tree all-reduce.

`trees/rotation.py` and `trees/block_codes.py` have the same arithmetic in torch. Both must give the same bits.
"""

from operator import add

from decentral.compression.block_levels import BLOCK, LEAST_SCALE, MOST_SCALE
from decentral.compression.fusion.lanes import FLOAT32, INT16, INT32, Lanes
from decentral.compression.fusion.level_codes import load_codes, pack_codes
from decentral.compression.fusion.words import Word
from decentral.compression.trees.block_codes import LEAST_SUM, TWO_BIT_SQUARES, WITHIN_LEVELS
from decentral.compression.trees.rotation import MIXING, SIGNS_PER_WORD

_SIGN_BIT = 1 << 31
_NAN_IN_16_BITS = 0x7FC0


def hash_words(words: Lanes) -> Lanes:
    """Return the hash of each lane of int32."""
    for shift, factor in MIXING:
        words = (words ^ (words >> shift)) * factor
    return words


def draw_sign_words(seed: Lanes, first_block: Word, blocks: int) -> Lanes:
    """Return the words of int32 that hold a sign for each element of some blocks of a parameter."""
    count = BLOCK // SIGNS_PER_WORD
    first_word = seed + (first_block * count).to_lanes(INT32)
    return hash_words(Lanes.of_constants(seed.builder, INT32, range(count * blocks)) + first_word)


def flip_signs(values: Lanes, words: Word) -> Lanes:
    """Negate those values of a block whose bit is set in the words at an address."""
    shifts = Lanes.of_constants(values.builder, INT32, [31 - lane % SIGNS_PER_WORD for lane in range(BLOCK)])
    of_lanes = words.load(INT32, BLOCK // SIGNS_PER_WORD).pick([lane // SIGNS_PER_WORD for lane in range(BLOCK)])
    return (values.view(INT32) ^ ((of_lanes << shifts) & _SIGN_BIT)).view(FLOAT32)


def multiply_by_hadamard(values: Lanes) -> Lanes:
    """Multiply a block by Hadamard's matrix. A product with ±1 is exact, so fusing it changes no bit."""
    for power in range(BLOCK.bit_length() - 1):
        signs = Lanes.of_constants(values.builder, FLOAT32, [1.0 - 2 * (lane >> power & 1) for lane in range(BLOCK)])
        values = values.multiply_add(signs, values.pick([lane ^ (1 << power) for lane in range(BLOCK)]))
    return values


def write_block(values: Lanes, bits: int, message: Word) -> None:
    """Encode a block of float32, and store its bytes at an address."""
    if bits == 32:
        message.store(values)
    elif bits == 16:
        patterns = values.view(INT32)
        rounded = (patterns + 0x7FFF + ((patterns >> 16) & 1)) >> 16  # to the nearest, and ties to even
        message.store(rounded.where(abs(values) <= float("inf"), _NAN_IN_16_BITS).convert(INT16))
    else:
        _write_levels(values, bits, message)


def read_block(bits: int, message: Word) -> Lanes:
    """Decode the block at an address, as float32."""
    if bits == 32:
        return message.load(FLOAT32, BLOCK)
    if bits == 16:
        return _widen(message.load(INT16, BLOCK))
    levels = load_codes(message.builder, bits, message.value).convert(FLOAT32) - (2.0 ** (bits - 1) - 0.5)
    return levels * read_scale(bits, message)


def read_scale(bits: int, message: Word) -> Lanes:
    """Return the scale of a block of levels, which is NaN if the block is not finite."""
    return _widen((message + BLOCK * bits // 8).load(INT16))


def _write_levels(values: Lanes, bits: int, message: Word) -> None:
    half = 2.0 ** (bits - 1)
    # As integers, NaN is the largest.
    largest = abs(values).view(INT32).fold(Lanes.maximum).view(FLOAT32)
    largest = largest.fill(LEAST_SCALE).where(largest < LEAST_SCALE, largest)
    units = values * (largest.fill(1) / largest)
    squares = (units * units).fold(add)
    gain = squares.fill(half * WITHIN_LEVELS)
    if bits == 2:
        gain = (squares.fill(1) / squares.maximum(LEAST_SUM) * TWO_BIT_SQUARES).sqrt()
    positions = (units * gain + half).maximum(0)
    codes = (positions.minimum(2 * half - 1) if bits == 2 else positions).convert(INT32)
    projection = ((codes.convert(FLOAT32) - (half - 0.5)) * units).fold(add)
    scale = squares / projection.maximum(LEAST_SUM) * largest
    scale_bits = ((scale.view(INT32) + 0x8000) >> 16).where(scale < MOST_SCALE, _NAN_IN_16_BITS)
    message.store(pack_codes(codes, bits))
    (message + BLOCK * bits // 8).store(scale_bits.convert(INT16))


def _widen(patterns: Lanes) -> Lanes:
    """Return the float32 of some bit patterns of bfloat16."""
    return (patterns.convert(INT32) << 16).view(FLOAT32)
