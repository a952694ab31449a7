"""Compressors that are the block quantizer of `primitives/quantizer.py`: QSGD, int8 and sign.

QSGD (Alistarh et al. 2017, arXiv:1610.02132), with s levels besides 0, and N the norm of x or of each block of x:

    l_i = floor(s x_i / N + r_i), r_i uniform in [0, 1);    C(x)_i = (N / s) l_i

C is unbiased, since E l_i = s x_i / N. A number's variance is at most (N / s)^2 / 4 and at most |x_i| N / s, and N
is at most |x|_2, so omega = min(d / 4s^2, sqrt(d) / s) for blocks of d numbers. Divided by any tau >= 1 + omega, C is
contractive with delta = 1 / tau, as in CHOCO (Koloskova et al. 2019, arXiv:1902.00340, section 3.5). The paper has the
2-norm; int8 the maximum norm, and so has LEAD (arXiv:2007.00232), with 2 bits and blocks of 512. Rounding has a
resolution of 2^-16. Norms too small to divide by, about 2^-120 in float32, are sent as 0.

Sign compression (Seide et al. 2014; as a contraction, Karimireddy et al. 2019, arXiv:1901.09847):

    C(x) = (|x|_1 / d) sign(x)

delta = |x|_1^2 / (d |x|_2^2), which is at least 1/d, and 2/pi for normally distributed numbers. The sign of a zero is
its sign bit, +1 or -1, at the sender too. With 0, as from torch.sign, nodes' copies would differ.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, reduce
from math import sqrt
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from decentral.compression.compressor import Flaws, Sink, Source, Space, align
from decentral.compression.in_place import InPlaceCompressor, find_padding_flaws
from decentral.compression.random_key import RandomKey
from decentral.config import compression as config
from decentral.errors import ConfigError
from decentral.primitives.bits import count_packed_bytes, unpack_bits
from decentral.primitives.placement import cut, split_range
from decentral.primitives.quantizer import SIGNS, Blocks, Quantizer, dequantize_, quantize_
from decentral.primitives.ranges import count_invalid_scales, count_outside

_DEFAULT_BITS = config.QSGD.model_fields["bits"].default


class Parts(NamedTuple):
    codes: Tensor  # uint8
    scales: Tensor  # N of each block


@dataclass(frozen=True)
class Quantized(InPlaceCompressor):
    """A message has the packed codes, and then each block's norm."""

    quantizer: Quantizer
    blocks: Blocks

    @property
    def block_lengths(self) -> tuple[int, ...]:
        if isinstance(self.blocks, tuple):
            return self.blocks
        return tuple(min(self.blocks, self.space.size - start) for start in range(0, self.space.size, self.blocks))

    @property
    def _longest_block(self) -> int:
        return self.blocks if isinstance(self.blocks, int) else max(self.blocks)

    @cached_property
    def _block_count(self) -> int:
        return -(-self.space.size // self.blocks) if isinstance(self.blocks, int) else len(self.blocks)

    @cached_property
    def _code_bytes(self) -> int:
        return count_packed_bytes(self.space.size, self.quantizer.bits)

    @property
    def _units(self) -> tuple[float, ...] | None:
        """The value of one level as a multiple of N, for all blocks or for each; None for the quantizer's own."""
        return None

    def count_bytes(self, size: int) -> int:  # noqa: ARG002
        return self._code_bytes + self._block_count * self.space.number_bytes

    def _encode(self, source: Source, out: Tensor, key: RandomKey) -> Sequence[Tensor]:
        codes = out[: self._code_bytes]
        scales = source.x.new_empty(self._block_count)
        target, step = source.sink or (None, None)
        feedback = (source.reference, target, step or 0.0, self._units)
        unsendable = quantize_(source.x, self.quantizer, self.blocks, codes, scales, key.node_stream, *feedback)
        out[self._code_bytes :].copy_(scales.view(torch.uint8))
        return [unsendable]

    def _parse(self, message: Tensor, key: RandomKey) -> Parts:  # noqa: ARG002
        return Parts(message[: self._code_bytes], align(message[self._code_bytes :]).view(self.space.dtype))

    def _find_flaws(self, parts: Parts, key: RandomKey) -> Flaws:  # noqa: ARG002
        padding = find_padding_flaws(parts.codes, self.space.size * self.quantizer.bits, "code")
        return {**padding, "a scale that is negative or not finite": count_invalid_scales(parts.scales)}

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        dequantize_(sink.target, self.quantizer, self.blocks, *parts, sink.weight, self._units)


@dataclass(frozen=True)
class Sign(Quantized):
    """Sign compressor."""

    @property
    def contraction(self) -> float:
        return 1.0 / self._longest_block


@dataclass(frozen=True)
class QSGD(Quantized):
    """QSGD, or int8.

    Args:
        divisor: 1 for an unbiased C; otherwise 1 + omega, or the published 1 + min(d / s^2, sqrt(d) / s) of each block.
    """

    divisor: Literal["1", "1 + omega", "published"] = "1"

    @property
    def _omega(self) -> float:
        """It also bounds the error of rounding to the nearest level."""
        levels = self.quantizer.highest
        return min(self._longest_block / (4 * levels**2), sqrt(self._longest_block) / levels)

    def _compute_divisor(self, length: int) -> float:
        levels = self.quantizer.highest
        if self.divisor == "published":
            return 1 + min(length / levels**2, sqrt(length) / levels)
        return 1.0 if self.divisor == "1" else 1 + self._omega

    @property
    def variance(self) -> float | None:
        return self._omega if self.divisor == "1" and self.quantizer.rounding == "random" else None

    @property
    def contraction(self) -> float | None:
        if self.divisor != "1":
            return 1 / self._compute_divisor(self._longest_block)
        return 1 - self._omega if self._omega < 1 else None

    @cached_property
    def _units(self) -> tuple[float, ...]:
        lengths = self.block_lengths if self.divisor == "published" else (self._longest_block,)
        return tuple(1 / (self.quantizer.highest * self._compute_divisor(length)) for length in lengths)

    def _find_flaws(self, parts: Parts, key: RandomKey) -> Flaws:
        beyond = self._count_beyond(parts.codes)
        return {**super()._find_flaws(parts, key), f"a level beyond ±{self.quantizer.highest:g}": beyond}

    def _count_beyond(self, codes: Tensor) -> Tensor:
        """Count the codes that stand for no level."""
        bits = self.quantizer.bits
        levels = int(self.quantizer.highest)
        if not self.quantizer.is_signed:
            return count_outside(unpack_bits(codes, bits, self.space.size), 0, 2 * levels)
        if bits == 8:
            return count_outside(codes.view(torch.int8), -levels, levels)
        # The one such code is -2^(bits - 1), which becomes 0 if its highest bit is flipped.
        shifts = range(0, 8, bits)
        highest_bits = sum((levels + 1) << shift for shift in shifts)
        counts = []
        for part, flipped in split_range(codes, len(codes)):
            torch.bitwise_xor(cut(codes, part), highest_bits, out=flipped)
            counts += [count_outside(flipped, 1, 255, (2 * levels + 1) << shift) for shift in shifts]
        return reduce(torch.add, counts)


def build_sign(space: Space, section: config.Sign) -> Sign:
    """Build `sign`."""
    return Sign(space, SIGNS, space.tensor_sizes if section.norms == "tensor" else space.size)


def build_int8(space: Space, section: config.Int8) -> QSGD:
    """Build `int8`."""
    quantizer = Quantizer(8, 127, "largest", "nearest" if section.rounding == "nearest" else "random", is_signed=True)
    return QSGD(space, quantizer, min(section.block, space.size))


def build_qsgd(space: Space, section: config.QSGD) -> QSGD:
    """Build `qsgd`.

    Raises:
        ConfigError: options that exclude each other.
    """
    if section.levels is not None and section.bits != _DEFAULT_BITS:
        raise ConfigError(f"found both bits {section.bits} and levels {section.levels}; give one of them", section.path)
    if section.per == "tensor" and section.block:
        raise ConfigError(f"found both per: tensor and block {section.block}; give one of them", section.path)
    levels = section.levels or (1 << (section.bits - 1)) - 1
    # These options reproduce published programs, with their divisor. Checkpoints hold both forms of codes.
    is_published = section.levels is not None or section.per == "tensor"
    scale: Literal["l2", "largest"] = "l2" if section.norm == "l2" else "largest"
    quantizer = Quantizer((2 * levels).bit_length(), levels, scale, "random", is_signed=not is_published)
    blocks = space.tensor_sizes if section.per == "tensor" else min(section.block or space.size, space.size)
    if section.unbiased:
        return QSGD(space, quantizer, blocks)
    return QSGD(space, quantizer, blocks, "published" if is_published else "1 + omega")
