"""The block quantizer: the elements of a block share a scale, and each is rounded to one of a few evenly spaced levels.

With s the highest level, a scale is either a norm N in the vector's dtype, and a level l then stands for l N / s:

    rule       N                 l
    largest    max |v_i|         s v / N, rounded to the nearest or at random
    l2         |v|_2             the same
    mean       mean |v_i|        1/2, with the sign bit of v

Or it is short: the distance u between two levels as bfloat16, and l stands for l u:

    rule             u                       l
    largest          max |v_i| / s           v / u, rounded to the nearest; u is rounded up, so nothing is clipped
    mean             2 mean |v_i|            1/2 if v > 0, else -1/2
    least squares    <l, v> / <l, l>         -1, 0, 1 or 2: the nearest to 2.5 v / (the element of largest magnitude)
    unbiased         <v, v> / <l, v>         ±1/2, ±3/2, ... : the nearest to v / step

The levels of least squares reach further to one side, and the sign of u points that side to the largest magnitude. Four
symmetric levels would lack a zero, and then the error of a block with one outlier exceeds the block itself.

The unbiased rule is for blocks that `rotation.py` has made about normally distributed. Its step is the largest
magnitude / (s + 1/2), or at 2 bits 0.996 times the root mean square, which is best for normal numbers. Its error is
orthogonal to v, and has the mean zero over random rotations, where least squares would shrink a sum at each hop.

With short scales, all rounding is in float32 and in a fixed order, so all devices write the same bytes. A block with an
element that is not finite decodes to NaN.

References: Alistarh et al. 2017, QSGD (arXiv:1610.02132); Vargaftik et al. 2022, EDEN (arXiv:2108.08842).
"""

from dataclasses import dataclass
from typing import Literal, Protocol, TypeAlias

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.primitives.bits import pack_bits, unpack_bits
from decentral.primitives.dispatch import primitive
from decentral.primitives.placement import find_widest_dtype, spread, upload
from decentral.primitives.random_words import draw_words

Blocks: TypeAlias = int | tuple[int, ...]
"""The length of all blocks, of which the last may be shorter; or the length of each."""

BLOCK = 64
"""Elements that share a short scale, below 16 bits."""
WIDE_BLOCK = 256
"""Elements that share a short scale at 16 bits."""
LEAST_SCALE, MOST_SCALE = 2.0**-120, 2.0**126
"""The range in which a scale and its reciprocal are normal numbers of float32."""
LEAST_WIDE_SCALE = 2.0**-1000
"""The least norm of float64 that is not sent as 0."""
BELOW_ONE = 1 - 2.0**-22
"""Keeps s v / N from exceeding s by its rounding."""
FIRST_ESTIMATE = 0.4
"""Under least squares, the scale by which the levels are chosen, as a share of the element of largest magnitude."""
WITHIN_LEVELS = 1 - 2.0**-10
"""Under the unbiased rule, keeps a block's largest magnitude within the last level."""
TWO_BIT_SQUARES = BLOCK / 0.996**2
"""Under the unbiased rule at 2 bits, the sum of a block's squares in units of its step."""
LEAST_SUM = 2.0**-60
"""Divides in place of the sums of a block of zeros."""


@dataclass(frozen=True)
class Quantizer:
    """The rules by which blocks become codes and scales. No method makes the host wait for a GPU.

    Args:
        bits: of a code.
        highest: s. The levels are s, s - 1, and so on down to `lowest`.
        scale: the rule for a block's scale.
        rounding: at random, a level is unbiased to 2^-16. Short scales round to the nearest.
        is_signed: True if a code is its level, rounded down, in two's complement; False if it counts from `lowest`.
        is_short: True if scales are bfloat16 distances between levels; False if they are norms.
    """

    bits: int
    highest: float
    scale: Literal["largest", "l2", "mean", "least squares", "unbiased"]
    rounding: Literal["nearest", "random"] = "nearest"
    is_signed: bool = False
    is_short: bool = False

    @property
    def lowest(self) -> float:
        return -1.0 if self.scale == "least squares" else -self.highest

    @property
    def short_block(self) -> int:
        """The number of elements that share a short scale."""
        return WIDE_BLOCK if self.bits == 16 else BLOCK

    def count_scale_bytes(self, size: int) -> int:
        """Return the bytes of the short scales of `size` elements."""
        return 2 * -(-size // self.short_block)

    @property
    def unit(self) -> float:
        """What `dequantize_` multiplies a level and its norm by, unless it is told otherwise."""
        return 1.0 if self.scale == "mean" else 1 / self.highest

    def round_blocks(self, values: Tensor, length: int, stream: int = 0, first: int = 0) -> tuple[Tensor, Tensor]:
        """Return the levels of `values: (n,)`, and the scale of each block of `length` elements.

        Args:
            stream: 64 bits that seed the random rounding.
            first: the index of the first element's random number.
        """
        size = len(values)
        blocks = cut_blocks(values.float() if self.is_short else values, length)
        if self.scale == "mean":
            counts = (size - torch.arange(0, size, length, device=values.device)).clamp(max=length)
            levels, scales = self._round_to_signs(blocks, counts[:, None])
        elif self.scale == "least squares":
            levels, scales = self._fit_least_squares(blocks)
        elif self.scale == "unbiased":
            levels, scales = self._fit_unbiased(blocks)
        elif self.is_short:
            scales = _shorten_upward(_find_largest(blocks) * (1 / self.highest))
            levels = _round_to_steps(blocks, scales)
        else:
            levels, scales = self._round_to_norms(blocks, stream, first)
        return levels.view(-1)[:size], scales.view(-1)

    def pack_levels(self, levels: Tensor) -> Tensor:
        """Return the packed codes of `levels: (n,)`."""
        codes = (levels.floor() if self.is_signed else levels - self.lowest).int()
        return pack_bits.definition(codes, self.bits)  # a definition stands in for a loop, and so must not wait for one

    def unpack_levels(self, packed: Tensor, size: int, dtype: torch.dtype = torch.float32) -> Tensor:
        """Return the `size` levels that `pack_levels` has packed."""
        codes = unpack_bits.definition(packed, self.bits, size)
        if not self.is_signed:
            return codes.to(dtype).add_(self.lowest)
        half = 1 << (self.bits - 1)
        return (codes ^ half).to(dtype) - (half - self.highest % 1)

    def _round_to_norms(self, blocks: Tensor, stream: int, first: int) -> tuple[Tensor, Tensor]:
        widest = find_widest_dtype(blocks.device)
        if self.scale == "l2":
            norms = blocks.to(widest).square().sum(1, keepdim=True).sqrt().to(blocks.dtype)
        else:
            norms = _find_largest(blocks)
        is_tiny = norms < (LEAST_WIDE_SCALE if blocks.dtype == torch.float64 else LEAST_SCALE)
        wide = blocks if self.bits <= 8 else blocks.to(widest)  # more levels leave float32 no room for the noise
        gains = torch.full_like(norms, self.highest, dtype=wide.dtype) / norms * BELOW_ONE
        positions = wide * gains.masked_fill(is_tiny, 0.0)
        if self.rounding == "nearest":
            levels = positions.round()
        else:
            indices = torch.arange(first, first + blocks.numel(), device=blocks.device).view(blocks.shape)
            noise = (draw_words(indices, stream & 0xFFFFFFFF, stream >> 32) >> 16).to(wide.dtype) * 2.0**-16
            # Between 128 and 256, float32 has exactly the noise's 16 bits after the point.
            levels = ((positions + (noise + 128)).floor() - 128).clamp(self.lowest, self.highest)
        return levels.to(blocks.dtype) + 0.0, norms.masked_fill(is_tiny, 0.0)  # the sum turns -0 into a code's 0

    def _round_to_signs(self, blocks: Tensor, counts: Tensor) -> tuple[Tensor, Tensor]:
        halves = torch.full_like(blocks, 0.5)
        if self.is_short:
            return halves.masked_fill(~(blocks > 0), -0.5), _shorten_upward(_sum_halves(blocks.abs()) / counts * 2)
        norms = blocks.abs().sum(1, keepdim=True, dtype=find_widest_dtype(blocks.device)) / counts
        return halves.copysign(blocks), norms.to(blocks.dtype)

    def _fit_least_squares(self, blocks: Tensor) -> tuple[Tensor, Tensor]:
        least = blocks.amin(1, keepdim=True)
        most = blocks.amax(1, keepdim=True)
        estimates = _shorten_upward(torch.where(-least >= most, least, most) * FIRST_ESTIMATE)
        levels = _round_to_steps(blocks, estimates).clamp(self.lowest, self.highest)
        return levels, _shorten_upward(_sum_halves(levels * blocks) / _sum_halves(levels * levels).clamp(min=1))

    def _fit_unbiased(self, blocks: Tensor) -> tuple[Tensor, Tensor]:
        half = self.highest + 0.5
        largest = _find_largest(blocks).clamp(min=LEAST_SCALE)
        units = blocks * largest.reciprocal()  # at most 1, so that no square overflows or underflows
        squares = _sum_eights(units * units)
        gains: Tensor | float = half * WITHIN_LEVELS
        if self.bits == 2:
            gains = (squares.clamp(min=LEAST_SUM).reciprocal() * TWO_BIT_SQUARES).sqrt()
        levels = (units * gains).add_(half).nan_to_num_(0.0).clamp_(0, 2 * self.highest).floor_().sub_(self.highest)
        scales = squares / _sum_eights(units.mul_(levels)).clamp(min=LEAST_SUM) * largest
        return levels, torch.where(scales < MOST_SCALE, _cut_to_bfloat16(scales, 0x8000), torch.nan)


class Code(Protocol):
    """What primitives use of a `compression.codec.Codec`."""

    @property
    def short_quantizer(self) -> Quantizer | None: ...

    def count_bytes(self, size: int) -> int: ...

    def pack(self, values: Tensor) -> Tensor: ...

    def unpack(self, message: Tensor, size: int) -> Tensor: ...


SIGNS = Quantizer(1, 0.5, "mean", is_signed=True)
"""A code is an element's sign bit, and stands for N or -N."""


def cut_blocks(values: Tensor, length: int) -> Tensor:
    """Return a vector as rows of `length` elements, the last one filled with zeros."""
    if missing := -len(values) % length:
        values = pad(values, (0, missing))
    return values.reshape(-1, length)


def pack_short_scales(scales: Tensor) -> Tensor:
    """Return the two bytes of each of `scales: (blocks,)`, which `round_blocks` has rounded to bfloat16."""
    return (scales.view(torch.int32) >> 16).to(torch.int16).view(torch.uint8)


def unpack_short_scales(packed: Tensor) -> Tensor:
    """Return the scales of `pack_short_scales` as float32; `packed` may have any address and shape."""
    return packed.clone(memory_format=torch.contiguous_format).view(-1).view(torch.bfloat16).float()


@primitive(loop=True, kernel=True)
def quantize_(
    values: Tensor,
    quantizer: Quantizer,
    blocks: Blocks,
    codes: Tensor,
    scales: Tensor,
    stream: int = 0,
    reference: Tensor | None = None,
    target: Tensor | None = None,
    step: float = 1.0,
    units: tuple[float, ...] | None = None,
) -> Tensor:
    """Write the packed `codes` and the norms `scales` of `values - reference`, and add `step` times it to the target.

    Args:
        stream: 64 bits that seed the random rounding.
        target: may be `values` or `reference`. It gets what `dequantize_` makes of the codes, with these `units`.

    Returns:
        `(1,)` int64: how many elements are not finite, or else how many norms. Unless it is 0, the rest is undefined.
    """
    vector = values if reference is None else values - reference
    levels = []
    norms = []
    first = 0
    for part in (vector,) if isinstance(blocks, int) else vector.split_with_sizes(blocks):
        length = blocks if isinstance(blocks, int) else len(part)
        part_levels, part_norms = quantizer.round_blocks(part, length, stream, first)
        levels.append(part_levels)
        norms.append(part_norms)
        first += len(part)
    scales.copy_(torch.cat(norms))
    codes.copy_(quantizer.pack_levels(torch.cat(levels).nan_to_num(0.0, 0.0, 0.0)))
    unsendable = (~vector.isfinite()).sum()
    if target is not None:
        dequantize_(target, quantizer, blocks, codes, scales, step, units)
    return torch.where(unsendable > 0, unsendable, (~scales.isfinite()).sum()).view(1)


@primitive(loop=True, kernel=True)
def dequantize_(
    target: Tensor,
    quantizer: Quantizer,
    blocks: Blocks,
    codes: Tensor,
    scales: Tensor,
    weight: float | None = None,
    units: tuple[float, ...] | None = None,
) -> None:
    """Write `level * (unit * N)` to the target; or, given a weight, add that multiple of it in the target's dtype.

    Args:
        units: one for all blocks, or one for each; by default the quantizer's.
    """
    size = len(target)
    levels = quantizer.unpack_levels(codes, size, scales.dtype)
    if quantizer.scale == "mean":
        levels *= 2  # twice the norm could overflow
    worths = scales * upload(units or (quantizer.unit,), scales.dtype, scales.device)
    if isinstance(blocks, int):
        decoded = (cut_blocks(levels, blocks) * worths[:, None]).view(-1)[:size]
    else:
        decoded = levels * spread(worths, blocks)
    if weight is None:
        target.copy_(decoded)
    else:
        target.add_(decoded.to(target.dtype).mul_(weight))


def _find_largest(blocks: Tensor) -> Tensor:
    return blocks.abs().amax(1, keepdim=True)


def _sum_halves(blocks: Tensor) -> Tensor:
    """Return the sum of each row, `(n, 1)`, in an order that is the same on all devices."""
    while (half := blocks.shape[1] // 2) > 0:
        blocks = blocks[:, :half] + blocks[:, half:]
    return blocks


def _sum_eights(blocks: Tensor) -> Tensor:
    """Return the sum of each row of 64, by way of the sums of each eight, which is the order of a rotated block."""
    return _sum_halves(_sum_halves(blocks.view(-1, 8)).view(-1, 8))


def _round_to_steps(blocks: Tensor, scales: Tensor) -> Tensor:
    return torch.where(scales.abs() > 0, (blocks * scales.reciprocal()).round(), 0.0)


def _shorten_upward(scales: Tensor) -> Tensor:
    """Round scales to bfloat16, away from zero. Those that are too small become 0, and too large ones NaN."""
    rounded = torch.where(scales.abs() < LEAST_SCALE, 0.0, _cut_to_bfloat16(scales, 0xFFFF))
    return torch.where(scales.abs() < MOST_SCALE, rounded, torch.nan)


def _cut_to_bfloat16(scales: Tensor, carry: int) -> Tensor:
    """Add `carry` to the bits of float32, and clear the lower 16. torch rounds only to the nearest even number."""
    return ((scales.view(torch.int32) + carry) & ~0xFFFF).view(torch.float32)
