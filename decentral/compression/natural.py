"""Natural compression (Horvath et al. 2019, arXiv:1905.10988): random, unbiased rounding to powers of two.

|x| in [2^e, 2^(e+1)) becomes 2^(e+1) with probability |x| / 2^e - 1, else 2^e. A message has the sign and the exponent,
9 bits of float32 (17 of float64). omega = 1/8, so C is also contractive.
A random number is added to the bits of the significand, and a carry rounds up. Subnormal numbers thus become zero or
the smallest normal number, also unbiased. Numbers above the largest power of two are refused.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.compressor import Flaws, Sink, Source, Space
from decentral.compression.in_place import InPlaceCompressor, find_padding_flaws
from decentral.compression.random_key import RandomKey
from decentral.primitives.bits import count_packed_bytes
from decentral.primitives.placement import cut, split_range
from decentral.primitives.random_words import draw_bits_
from decentral.primitives.ranges import count_outside, view_as_integers
from decentral.primitives.signs import add_signed_, pack_signs_


class Format(NamedTuple):
    """A dtype of vectors, as this compressor needs it."""

    exponent_bits: int
    significand_bits: int
    stored_as: torch.dtype  # of an exponent in a message

    @property
    def highest_exponent(self) -> int:
        return (1 << self.exponent_bits) - 2

    @property
    def magnitude_mask(self) -> int:
        return (1 << self.exponent_bits + self.significand_bits) - 1


_FORMATS = {torch.float32: Format(8, 23, torch.uint8), torch.float64: Format(11, 52, torch.int16)}


class Parts(NamedTuple):
    exponents: Tensor  # (d,)
    signs: Tensor  # (ceil(d / 8),) uint8


@dataclass(frozen=True)
class Natural(InPlaceCompressor):
    """Natural compressor. A message has the exponents, biased as in the vector's dtype, and then the sign bits."""

    def count_bytes(self, size: int) -> int:
        return size * self.space.number_bytes // 4 + count_packed_bytes(size, 1)

    @property
    def variance(self) -> float:
        return 1 / 8

    @property
    def contraction(self) -> float:
        return 7 / 8

    def _encode(self, source: Source, out: Tensor, key: RandomKey) -> Sequence[Tensor]:
        form = _FORMATS[self.space.dtype]
        drawn_bits = min(form.significand_bits, 32)
        parts = self._parse(out, key)
        counts = []
        ranges = [*split_range(source.x, self.space.size)]
        noise = torch.empty_like(view_as_integers(ranges[0][1]))
        for part, scratch in ranges:
            values = source.load_part(part, scratch)
            pack_signs_(cut(parts.signs, _to_bytes(part)), values)
            bits = view_as_integers(values)
            counts.append(count_outside(bits, 0, form.highest_exponent << form.significand_bits, form.magnitude_mask))
            rounded = draw_bits_(cut(noise, slice(0, part.stop - part.start)), drawn_bits, key.node_stream, part.start)
            torch.add(bits, rounded, alpha=1 << (form.significand_bits - drawn_bits), out=rounded)
            exponents = cut(parts.exponents, part).copy_(rounded.bitwise_right_shift_(form.significand_bits))
            if form.exponent_bits > 8:  # a byte has had no room for the sign
                exponents &= (1 << form.exponent_bits) - 1
            if source.sink is not None:
                source.sink.put_(rounded.bitwise_left_shift_(form.significand_bits).view(values.dtype), part)
        return [reduce(torch.add, counts)]

    def _parse(self, message: Tensor, key: RandomKey) -> Parts:  # noqa: ARG002
        split = len(message) - count_packed_bytes(self.space.size, 1)
        return Parts(message[:split].view(_FORMATS[self.space.dtype].stored_as), message[split:])

    def _find_flaws(self, parts: Parts, key: RandomKey) -> Flaws:  # noqa: ARG002
        highest = _FORMATS[self.space.dtype].highest_exponent
        padding = find_padding_flaws(parts.signs, self.space.size, "sign")
        return {**padding, f"an exponent above {highest}": count_outside(parts.exponents, 0, highest)}

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        for part, scratch in split_range(parts.signs.new_empty(0, dtype=self.space.dtype), self.space.size):
            exponents = view_as_integers(scratch).copy_(cut(parts.exponents, part))
            exponents.bitwise_left_shift_(_FORMATS[self.space.dtype].significand_bits)
            add_signed_(cut(sink.target, part), sink.weight, cut(parts.signs, _to_bytes(part)).unsqueeze(0), scratch)


def _to_bytes(part: slice) -> slice:
    """Return where the sign bits of a part lie."""
    return slice(part.start // 8, count_packed_bytes(part.stop, 1))


def build_natural(space: Space, _section: object) -> Natural:
    """Build `natural`."""
    return Natural(space)
