"""Device functions that read and write the gradients and the messages of the tree all-reduce.

Each works on `(BLOCKS, 64)` elements. Memory of bfloat16 is passed as int16, and so are messages below 32 bits.
"""

import torch
from torch import Tensor

from decentral.primitives.kernels.floats import from_bfloat16, to_bfloat16
from decentral.primitives.kernels.launch import kernel, tl
from decentral.primitives.kernels.short_blocks import BLOCK, fit_unbiased, to_levels

BLOCKS = tl.constexpr(16)
"""Blocks that one program processes."""


def view_floats(gradient: Tensor) -> Tensor:
    """Return a gradient in the dtype that `load_floats` and `store_floats` take."""
    return gradient.view(torch.int16) if gradient.dtype == torch.bfloat16 else gradient


@kernel
def load_floats(pointers: tl.tensor, inside: tl.tensor) -> tl.tensor:
    """Return floating-point numbers of any dtype as float32, and 0 outside the mask."""
    values = tl.load(pointers, mask=inside, other=0)
    if values.dtype == tl.int16:
        values = from_bfloat16(values)
    return values.to(tl.float32)


@kernel
def store_floats(pointers: tl.tensor, values: tl.tensor, inside: tl.tensor) -> None:
    """Round float32 to the nearest numbers of the memory's dtype, and store them."""
    if pointers.dtype.element_ty == tl.int16:
        tl.store(pointers, to_bfloat16(values), mask=inside)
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
        values = to_levels(codes, BITS) * load_floats(starts + WORDS, inside)
    return values


@kernel
def write_levels(
    messages: tl.tensor, first: tl.tensor, count: tl.tensor, values: tl.tensor, BITS: tl.constexpr
) -> tl.tensor:
    """Write `count` blocks of the messages from the block `first` on, in at most 8 bits; return what they decode to."""
    WORDS: tl.constexpr = BLOCK * BITS // 16
    codes, scale_bits = fit_unbiased(values, BITS, BLOCKS)
    inside = tl.arange(0, BLOCKS)[:, None] < count
    starts = messages + first * (WORDS + 1) + tl.arange(0, BLOCKS)[:, None] * (WORDS + 1)
    shifted = codes << (tl.arange(0, BLOCK)[None, :] * BITS % 16)
    words = tl.sum(tl.reshape(shifted, [BLOCKS, WORDS, 16 // BITS]), 2)
    tl.store(starts + tl.arange(0, WORDS)[None, :], words.to(tl.int16), mask=inside)
    tl.store(starts + WORDS, scale_bits.to(tl.int16), mask=inside)
    return to_levels(codes, BITS) * (scale_bits << 16).to(tl.float32, bitcast=True)
