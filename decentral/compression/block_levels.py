"""Rounding to the nearest of uniform levels, with one scale u for each block: what streams send.

    bits       levels, in units of u           u
    16, 8, 4   -L ... L, L = 2^(bits-1) - 1    the block's largest magnitude / L, so nothing is clipped
    2          -1, 0, 1, 2                     least squares for the codes of u = (number of largest magnitude) / 2.5
    1          -1/2, 1/2                       twice the mean magnitude

At 2 bits u has a sign, which turns the longer side to the largest number. Four levels without a zero lose more than
they carry if a block has a spike. Each width is a contraction, |Q(v) - v| < |v|, as error feedback needs.

A message has the scales, as bfloat16 rounded away from zero, and then the codes, lowest bits first. All rounding is in
float32 and in a fixed order, so all devices write the same bytes. In main memory, `fusion` does it much faster.
"""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor
from torch.nn.functional import pad

BLOCK, WIDE_BLOCK = 64, 256
OFFSETS = {bits: 0.5 if bits == 1 else 2.0 ** (bits - 1) - 1 for bits in (16, 8, 4, 2, 1)}
"""Code minus level, by the number of bits."""
TWO_BIT_UNIT = 0.4
LEAST_SCALE, MOST_SCALE = 2.0**-120, 2.0**126
"""Between these, a scale and its reciprocal are normal numbers."""


def count_block(bits: int) -> int:
    """Return how many numbers share a scale."""
    return WIDE_BLOCK if bits == 16 else BLOCK


@dataclass(frozen=True)
class BlockLevels:
    """Deterministic quantizer for vectors of any length, on any device, which never waits for that device.

    A block with a number that is not finite in float32 decodes to NaN; one with a scale below 2^-120, to zeros.

    Args:
        bits: of a number. A block has 64 numbers, or 256 at 16 bits.
    """

    bits: Literal[16, 8, 4, 2, 1]

    @property
    def _block(self) -> int:
        return count_block(self.bits)

    def count_bytes(self, size: int) -> int:
        """Return the bytes of a message for `size` numbers, scales included."""
        return 2 * -(-size // self._block) + (size * self.bits + 7) // 8

    def encode(self, values: Tensor, out: Tensor, reference: Tensor | None = None) -> None:
        """Write the message of `values - reference`, both `(n,)`, to the first `count_bytes(n)` bytes of `out`."""
        if values.numel() and not out.is_meta:
            message = self._encode(values if reference is None else values - reference)
            out[: self.count_bytes(values.numel())].copy_(message)

    def add_(self, target: Tensor, packed: Tensor, factor: float = 1.0) -> None:
        """Compute `target += factor * decoded`, where `packed` begins with a message of `len(target)` numbers."""
        if target.numel() and not target.is_meta:
            _add_blocks_(target, self._decode(packed, target)[0], factor)

    def add_difference_(self, target: Tensor, packed: Tensor, subtracted: Tensor, factor: float = 1.0) -> None:
        """Compute `target += factor * (decoded - subtracted)` of two messages.

        At 16 bits a difference of up to twice the sum of both scales counts as 0. It may be rounding alone, and a
        number that is the same at all nodes must keep its bits.
        """
        if self.bits < 16:
            self.add_(target, packed, factor)
            self.add_(target, subtracted, -factor)
        elif target.numel() and not target.is_meta:
            first, scales = self._decode(packed, target)
            second, other_scales = self._decode(subtracted, target)
            difference = first.sub_(second)
            _add_blocks_(target, torch.where(difference.abs() <= (scales + other_scales) * 2, 0.0, difference), factor)

    def _encode(self, values: Tensor) -> Tensor:
        size, bits = values.numel(), self.bits
        blocks = pad(values.float(), (0, -size % self._block)).view(-1, self._block)
        if bits == 1:
            levels = torch.where(blocks > 0, 0.5, -0.5).float()
            counts = (size - torch.arange(0, size, self._block, device=values.device)).clamp(max=self._block)
            scales = _round_scales(_sum_halves(blocks.abs()) / counts[:, None] * 2)
        elif bits == 2:
            least, most = blocks.amin(1, keepdim=True), blocks.amax(1, keepdim=True)
            first = _round_scales(torch.where(-least >= most, least, most) * TWO_BIT_UNIT)
            levels = _round_levels(blocks, first).clamp(-1, 2)
            scales = _round_scales(_sum_halves(levels * blocks) / _sum_halves(levels * levels).clamp(min=1))
        else:
            scales = _round_scales(blocks.abs().amax(1, keepdim=True) * (1 / OFFSETS[bits]))
            levels = _round_levels(blocks, scales)
        codes = (levels + OFFSETS[bits]).int().view(-1)[:size]
        if bits == 16:
            codes = _split_bits(codes, 16, 8)
        elif bits < 8:
            codes = _join_bits(pad(codes, (0, -size % (8 // bits))), bits, 8)
        return torch.cat([_split_bits(scales.view(torch.int32).view(-1) >> 16, 16, 8), codes]).to(torch.uint8)

    def _decode(self, packed: Tensor, like: Tensor) -> tuple[Tensor, Tensor]:
        """Return the numbers of a message by block, the last one padded, and the scales `(blocks, 1)`."""
        size = like.numel()
        message, head = packed[: self.count_bytes(size)].to(like.device), 2 * -(-size // self._block)
        scales = (_join_bits(message[:head].int(), 8, 16) << 16).view(torch.float32)[:, None]
        codes = message[head:].int()
        codes = _join_bits(codes, 8, 16) if self.bits == 16 else _split_bits(codes, 8, self.bits)[:size]
        levels = pad(codes.float() - OFFSETS[self.bits], (0, -size % self._block))
        return levels.view(-1, self._block) * scales, scales


LEVELS = {bits: BlockLevels(bits) for bits in (16, 8, 4, 2, 1)}
"""The quantizer of each width."""


def _add_blocks_(target: Tensor, blocks: Tensor, factor: float) -> None:
    target.add_(blocks.view(-1)[: target.numel()].to(target.dtype).mul_(factor))


def _round_scales(scales: Tensor) -> Tensor:
    rounded = ((scales.view(torch.int32) + 0xFFFF) & ~0xFFFF).view(torch.float32)
    rounded = torch.where(scales.abs() < LEAST_SCALE, 0.0, rounded)
    return torch.where(scales.abs() < MOST_SCALE, rounded, torch.nan)


def _round_levels(blocks: Tensor, scales: Tensor) -> Tensor:
    return torch.where(scales.abs() > 0, (blocks * scales.reciprocal()).round(), 0.0)


def _sum_halves(blocks: Tensor) -> Tensor:
    """Return the sum of each row, `(n, 1)`, in the order of the compiled kernels."""
    while (half := blocks.shape[1] // 2) > 0:
        blocks = blocks[:, :half] + blocks[:, half:]
    return blocks


def _split_bits(words: Tensor, wide: int, narrow: int) -> Tensor:
    shifts = torch.arange(0, wide, narrow, dtype=torch.int32, device=words.device)
    return ((words[:, None] >> shifts) & ((1 << narrow) - 1)).view(-1)


def _join_bits(parts: Tensor, narrow: int, wide: int) -> Tensor:
    shifts = torch.arange(0, wide, narrow, dtype=torch.int32, device=parts.device)
    return (parts.view(-1, wide // narrow) << shifts).sum(1, dtype=torch.int32)
