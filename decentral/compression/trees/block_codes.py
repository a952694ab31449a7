"""The codes of the tree all-reduce. Each block of 64 elements is a message of its own, so any run of blocks is one.

At 8 bits and fewer, a rotated block v is rounded to the levels l = ±1/2, ±3/2, ... times a step, and sent as u l:

    bits    step
    8, 4    the largest magnitude / 2^(bits-1), so nothing is clipped
    2       0.996 times the root mean square, which is best for normal numbers
    1       none: the level is the sign
    u = <v, v> / <l, v>

With this u, the error is orthogonal to v, and has the mean zero over random rotations. A scale by least squares, as in
`block_levels.py`, would shrink the gradient at each hop. A block's bytes are its codes, lowest bits first, and then u
as bfloat16. All rounding is in float32 and in a fixed order, so all devices write the same bytes.

Reference: Vargaftik et al. 2022, EDEN (arXiv:2108.08842).
"""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.compression.block_levels import BLOCK, LEAST_SCALE, MOST_SCALE, join_bits, split_bits, sum_halves
from decentral.compression.stream_code import StreamCode

Bits = Literal[1, 2, 4, 8, 16, 32]

WITHIN_LEVELS = 1 - 2.0**-10
"""Keeps a block's largest magnitude within the last level."""
TWO_BIT_SQUARES = BLOCK / 0.996**2
"""At 2 bits, the sum of a block's squares in units of its step."""
LEAST_SUM = 2.0**-60
"""Divides in place of the sums of a block of zeros."""


@dataclass(frozen=True)
class UnbiasedLevels(StreamCode):
    """Quantizer for blocks that are about normally distributed. A block with a non-finite element decodes to NaN."""

    bits: Literal[1, 2, 4, 8]

    def count_bytes(self, size: int) -> int:
        return -(-size // BLOCK) * (BLOCK * self.bits // 8 + 2)

    def pack(self, values: Tensor) -> Tensor:
        half = 2.0 ** (self.bits - 1)
        blocks = pad(values.float(), (0, -len(values) % BLOCK)).view(-1, BLOCK)
        largest = blocks.abs().amax(1, keepdim=True).clamp(min=LEAST_SCALE)
        units = blocks * largest.reciprocal()  # at most 1, so that no square overflows or underflows
        squares = sum_halves(units * units)
        gain: Tensor | float = half * WITHIN_LEVELS
        if self.bits == 2:
            gain = (squares.clamp(min=LEAST_SUM).reciprocal() * TWO_BIT_SQUARES).sqrt()
        codes = (units * gain + half).nan_to_num(0.0).clamp(0, 2 * half - 1).int()
        projection = sum_halves((codes - (half - 0.5)).float() * units)
        scales = squares / projection.clamp(min=LEAST_SUM) * largest
        scale_bits = torch.where(scales < MOST_SCALE, (scales.view(torch.int32) + 0x8000) >> 16, 0x7FC0)
        code_bytes = join_bits(codes.view(-1), self.bits, 8).view(len(blocks), -1)
        scale_bytes = split_bits(scale_bits.view(-1), 16, 8).view(-1, 2)
        return torch.cat([code_bytes, scale_bytes], 1).to(torch.uint8).view(-1)

    def unpack(self, message: Tensor, size: int) -> Tensor:
        blocks = message.view(-1, self.count_bytes(BLOCK)).int()
        codes = split_bits(blocks[:, :-2].reshape(-1), 8, self.bits).view(-1, BLOCK)
        scales = (join_bits(blocks[:, -2:].reshape(-1), 8, 16) << 16).view(torch.float32)
        levels = codes.float() - (2.0 ** (self.bits - 1) - 0.5)
        return (levels * scales[:, None]).view(-1)[:size]


@dataclass(frozen=True)
class Floats(StreamCode):
    """Sends each element as a floating-point number, in whole blocks."""

    dtype: torch.dtype

    def count_bytes(self, size: int) -> int:
        return -(-size // BLOCK) * BLOCK * self.dtype.itemsize

    def pack(self, values: Tensor) -> Tensor:
        return pad(values, (0, -len(values) % BLOCK)).to(self.dtype).view(torch.uint8)

    def unpack(self, message: Tensor, size: int) -> Tensor:
        return message.view(self.dtype)[:size].to(torch.float32, copy=True)


TREE_CODES: dict[int, StreamCode] = {
    1: UnbiasedLevels(1),
    2: UnbiasedLevels(2),
    4: UnbiasedLevels(4),
    8: UnbiasedLevels(8),
    16: Floats(torch.bfloat16),
    32: Floats(torch.float32),
}
"""The codes by their bits for each element."""


def is_rotated(bits: int) -> bool:
    """Return whether gradients are scaled by their norms and rotated before they are sent in so many bits."""
    return bits <= 8


def has_error_feedback(bits: int) -> bool:
    """Return whether a node keeps the error of its messages in so many bits, and adds a part of it to later ones."""
    return bits < 4
