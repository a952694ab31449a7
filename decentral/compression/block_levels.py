"""The built-in codes of streams: each number is rounded to the nearest of a few evenly spaced levels.

The numbers are cut into blocks, and each block has its own scale u, the distance between two levels:

    bits       levels, in units of u           u
    16, 8, 4   -L ... L, L = 2^(bits-1) - 1    the block's largest magnitude / L, so nothing is clipped
    2          -1, 0, 1, 2                     least squares for the codes of u = (number of largest magnitude) / 2.5
    1          -1/2, 1/2                       twice the mean magnitude

At 2 bits the levels reach further to one side. So u has a sign, which points that side to the block's largest
magnitude. Four symmetric levels would lack a zero, and then the error of a block with one outlier exceeds the block
itself. With these levels each width is a contraction, |Q(v) - v| < |v|, as error feedback needs.

A message has the scales, as bfloat16 rounded away from zero, and then the codes, lowest bits first. A number's code is
its level plus an offset, so that it is not negative. All rounding is in float32 and in a fixed order, so all devices
write the same bytes. So do the much faster `fusion/level_codes.py` in main memory, and `kernels/level_codes.py`.
"""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.compression.stream_code import StreamCode

BLOCK = 64
"""Numbers that share a scale, below 16 bits."""
WIDE_BLOCK = 256
"""Numbers that share a scale at 16 bits."""
OFFSETS = {bits: 0.5 if bits == 1 else 2.0 ** (bits - 1) - 1 for bits in (16, 8, 4, 2, 1)}
"""What is added to a level to get its code, by the number of bits."""
TWO_BIT_UNIT = 0.4
"""At 2 bits, the first estimate of the scale, as a share of the block's number of largest magnitude."""
LEAST_SCALE, MOST_SCALE = 2.0**-120, 2.0**126
"""The range in which a scale and its reciprocal are normal numbers of float32."""


def count_block(bits: int) -> int:
    """Return how many numbers share a scale in a message of `bits` bits a number."""
    return WIDE_BLOCK if bits == 16 else BLOCK


@dataclass(frozen=True)
class BlockLevels(StreamCode):
    """Deterministic quantizer for vectors of any length, on any device. It never makes the host wait for a GPU.

    A block with a number that is not finite in float32 decodes to NaN; one with a scale below 2^-120, to zeros.

    Args:
        bits: bits of a number; no other widths than the five listed work. A block has 64 numbers, or 256 at 16 bits.
    """

    bits: Literal[16, 8, 4, 2, 1]

    @property
    def _block(self) -> int:
        return count_block(self.bits)

    def count_scale_bytes(self, size: int) -> int:
        """Return the bytes of the scales, with which a message for `size` numbers begins."""
        return 2 * -(-size // self._block)

    def count_bytes(self, size: int) -> int:
        return self.count_scale_bytes(size) + (size * self.bits + 7) // 8

    def pack(self, values: Tensor) -> Tensor:
        size = values.numel()
        bits = self.bits
        blocks = pad(values.float(), (0, -size % self._block)).view(-1, self._block)
        levels, scales = self._round_blocks(blocks, size)
        codes = (levels + OFFSETS[bits]).int().view(-1)[:size]
        if bits == 16:
            codes = split_bits(codes, 16, 8)
        elif bits < 8:
            codes = join_bits(pad(codes, (0, -size % (8 // bits))), bits, 8)
        scale_bytes = split_bits(scales.view(torch.int32).view(-1) >> 16, 16, 8)
        return torch.cat([scale_bytes, codes]).to(torch.uint8)

    def unpack(self, message: Tensor, size: int) -> Tensor:
        blocks, _ = self._unpack_blocks(message, size)
        return blocks.view(-1)[:size]

    def add_difference_(self, target: Tensor, packed: Tensor, subtracted: Tensor, factor: float = 1.0) -> None:
        """Compute `target += factor * (a - b)`, where a and b are the numbers of `packed` and of `subtracted`.

        At 16 bits a difference of up to twice the sum of both scales counts as 0. It may be rounding alone, and a
        number that is the same at all nodes must keep its bits.
        """
        if self.bits < 16:
            super().add_difference_(target, packed, subtracted, factor)
        elif target.numel() and not target.is_meta:
            size = target.numel()
            first, first_scales = self._unpack_blocks(self._take_message(packed, target), size)
            second, second_scales = self._unpack_blocks(self._take_message(subtracted, target), size)
            difference = first.sub_(second)
            difference = torch.where(difference.abs() <= (first_scales + second_scales) * 2, 0.0, difference)
            target.add_(difference.view(-1)[:size].to(target.dtype).mul_(factor))

    def _take_message(self, packed: Tensor, target: Tensor) -> Tensor:
        return packed[: self.count_bytes(target.numel())].to(target.device)  # it is read byte by byte, so needs no copy

    def _round_blocks(self, blocks: Tensor, size: int) -> tuple[Tensor, Tensor]:
        """Return the levels of `blocks`, which has `size` numbers and then zeros, and the scales `(blocks, 1)`."""
        if self.bits == 1:
            levels = torch.where(blocks > 0, 0.5, -0.5).float()
            counts = (size - torch.arange(0, size, self._block, device=blocks.device)).clamp(max=self._block)
            return levels, _round_scales(sum_halves(blocks.abs()) / counts[:, None] * 2)
        if self.bits == 2:
            lowest = blocks.amin(1, keepdim=True)
            highest = blocks.amax(1, keepdim=True)
            estimates = _round_scales(torch.where(-lowest >= highest, lowest, highest) * TWO_BIT_UNIT)
            levels = _round_levels(blocks, estimates).clamp(-1, 2)
            return levels, _round_scales(sum_halves(levels * blocks) / sum_halves(levels * levels).clamp(min=1))
        scales = _round_scales(blocks.abs().amax(1, keepdim=True) * (1 / OFFSETS[self.bits]))
        return _round_levels(blocks, scales), scales

    def _unpack_blocks(self, message: Tensor, size: int) -> tuple[Tensor, Tensor]:
        """Return the numbers of a message, one block a row and the last one padded, and the scales `(rows, 1)`."""
        scale_bytes = self.count_scale_bytes(size)
        scales = (join_bits(message[:scale_bytes].int(), 8, 16) << 16).view(torch.float32)[:, None]
        codes = message[scale_bytes:].int()
        codes = join_bits(codes, 8, 16) if self.bits == 16 else split_bits(codes, 8, self.bits)[:size]
        levels = pad(codes.float() - OFFSETS[self.bits], (0, -size % self._block))
        return levels.view(-1, self._block) * scales, scales


def _round_scales(scales: Tensor) -> Tensor:
    """Round float32 scales to bfloat16, away from zero. Scales that are too small become 0, and too large ones NaN."""
    rounded = ((scales.view(torch.int32) + 0xFFFF) & ~0xFFFF).view(torch.float32)
    rounded = torch.where(scales.abs() < LEAST_SCALE, 0.0, rounded)
    return torch.where(scales.abs() < MOST_SCALE, rounded, torch.nan)


def _round_levels(blocks: Tensor, scales: Tensor) -> Tensor:
    return torch.where(scales.abs() > 0, (blocks * scales.reciprocal()).round(), 0.0)


def sum_halves(blocks: Tensor) -> Tensor:
    """Return the sum of each row, `(n, 1)`, in the order of the compiled kernels."""
    while (half := blocks.shape[1] // 2) > 0:
        blocks = blocks[:, :half] + blocks[:, half:]
    return blocks


def split_bits(words: Tensor, wide: int, narrow: int) -> Tensor:
    """Cut each integer of `wide` bits into integers of `narrow` bits, the lowest first."""
    shifts = torch.arange(0, wide, narrow, dtype=torch.int32, device=words.device)
    return ((words[:, None] >> shifts) & ((1 << narrow) - 1)).view(-1)


def join_bits(parts: Tensor, narrow: int, wide: int) -> Tensor:
    """Join consecutive integers of `narrow` bits to integers of `wide` bits; the inverse of `split_bits`."""
    shifts = torch.arange(0, wide, narrow, dtype=torch.int32, device=parts.device)
    return (parts.view(-1, wide // narrow) << shifts).sum(1, dtype=torch.int32)
