"""Device functions that write and read the messages of a sweep: the scales of all blocks, and then the codes.

Each takes the N numbers from `first` on, of a message for `size` numbers of BITS bits. A message begins at an even
address, and is read and written in words of 16 bits. Wider ones would not fit its codes, which follow the scales.
"""

from decentral.primitives.kernels.launch import kernel, tl
from decentral.primitives.kernels.short_blocks import BLOCK, WIDE_BLOCK, round_blocks

GROUP = tl.constexpr(4)
"""Consecutive numbers that a thread holds. It reads their words itself, so that threads need not exchange them."""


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
    levels, scales = round_blocks(blocks, size - first, BITS, ROWS)
    codes = tl.where(inside, tl.reshape(levels + OFFSET, [N]).to(tl.int32), 0)
    scale_count = (size - 1) // LENGTH + 1
    words = message.to(tl.pointer_type(tl.int16))
    rows = first // LENGTH + tl.arange(0, ROWS)
    # Other threads of this program may read the same bytes, in an earlier or a later operation of the pass.
    tl.debug_barrier()
    tl.store(words + rows, (scales.to(tl.int32, bitcast=True) >> 16).to(tl.int16), mask=rows < scale_count)
    _store_codes(words + scale_count, codes, first, size, BITS, N)
    tl.debug_barrier()


@kernel
def add_messages(
    total: tl.tensor,
    minuend: tl.tensor,
    messages: tl.tensor,
    count: tl.tensor,
    factor: tl.tensor,
    first: tl.tensor,
    size: tl.tensor,
    IS_DIFFERENCE: tl.constexpr,
    BITS: tl.constexpr,
    N: tl.constexpr,
) -> tl.tensor:
    """Add `factor * decoded` to `total: (N,)` for each of `count` messages, which follow each other; return the sum.

    Under IS_DIFFERENCE, add `factor * (minuend - decoded)`, as `add_differences_` in `sweep.py` does.
    """
    if IS_DIFFERENCE:
        minuends, minuend_scales = _read_blocks(minuend.to(tl.pointer_type(tl.int16)), first, size, BITS, N)
    words = messages.to(tl.pointer_type(tl.int16))
    sums = _split_groups(total, N)
    while count > 0:
        values, scales = _read_blocks(words, first, size, BITS, N)
        added = ()
        for place in tl.static_range(GROUP):
            if not IS_DIFFERENCE:
                result = sums[place] + values[place] * factor
            elif BITS == 16:
                difference = minuends[place] - values[place]
                is_rounding = tl.abs(difference) <= (minuend_scales + scales) * 2.0
                result = sums[place] + tl.where(is_rounding, 0.0, difference) * factor
            else:
                result = sums[place] + minuends[place] * factor - values[place] * factor
            added += (result,)  # type: ignore[assignment]
        sums = added
        words += _count_words(size, BITS)
        count -= 1
    return _join_groups(sums, N)


@kernel
def _split_groups(values: tl.tensor, N: tl.constexpr) -> tl.tuple:
    """Return the first, second, third and fourth number of each group. As columns, they would pass shared memory."""
    even, odd = tl.split(tl.reshape(values, [N // GROUP, 2, 2]))
    first, third = tl.split(even)
    second, fourth = tl.split(odd)
    return first, second, third, fourth


@kernel
def _join_groups(places: tl.tuple, N: tl.constexpr) -> tl.tensor:
    """Undo `_split_groups`."""
    return tl.reshape(tl.join(tl.join(places[0], places[2]), tl.join(places[1], places[3])), [N])


@kernel
def _count_words(size: tl.tensor, BITS: tl.constexpr) -> tl.tensor:
    """Return the words of a message, of which the last may have only one byte."""
    LENGTH: tl.constexpr = WIDE_BLOCK if BITS == 16 else BLOCK
    return (size - 1) // LENGTH + 1 + (size.to(tl.int64) * BITS + 15) // 16


@kernel
def _read_blocks(words: tl.tensor, first: tl.tensor, size: tl.tensor, BITS: tl.constexpr, N: tl.constexpr) -> tl.tuple:
    """Return the decoded numbers of a message, as `_split_groups` would, and the scale of each group.

    The last word may reach one byte beyond the message. An aligned word lies within one page, so that is harmless.
    """
    LENGTH: tl.constexpr = WIDE_BLOCK if BITS == 16 else BLOCK
    OFFSET: tl.constexpr = 0.5 if BITS == 1 else (1 << (BITS - 1)) - 1.0
    count = tl.minimum(size - first, N).to(tl.int32)
    groups = tl.arange(0, N // GROUP) * GROUP
    patterns = tl.load(words + first // LENGTH + groups // LENGTH, mask=groups < count, other=0).to(tl.int32)
    scales = (patterns << 16).to(tl.float32, bitcast=True)
    start = words + (size - 1) // LENGTH + 1 + first * BITS // 16
    values = ()
    for place in tl.static_range(GROUP):
        positions = (groups + place) * BITS
        if place * BITS % 16 == 0:  # otherwise the number is in the word of the one before
            word = tl.load(start + (positions >> 4), mask=groups + place < count, other=0).to(tl.int32)
        codes = (word >> (positions & 15)) & ((1 << BITS) - 1)
        values += ((codes.to(tl.float32) - OFFSET) * scales,)  # type: ignore[assignment]
    return values, scales


@kernel
def _store_codes(
    words: tl.tensor, codes: tl.tensor, first: tl.tensor, size: tl.tensor, BITS: tl.constexpr, N: tl.constexpr
) -> None:
    """Pack `codes: (N,)` into their part of the words that follow a message's scales."""
    WORDS: tl.constexpr = N * BITS // 16
    shifted = tl.reshape(codes, [WORDS, 16 // BITS]) << (tl.arange(0, 16 // BITS) * BITS)[None, :]
    packed = tl.sum(shifted, 1)
    nbytes = (tl.minimum(size - first, N).to(tl.int32) * BITS + 7) // 8
    at = tl.arange(0, WORDS)
    start = words + first * BITS // 16
    tl.store(start + at, packed.to(tl.int16), mask=at < nbytes // 2)
    if nbytes % 2 == 1:  # the message ends within a word
        tl.store(start.to(tl.pointer_type(tl.uint8)) + 2 * at, packed.to(tl.uint8), mask=at == nbytes // 2)
