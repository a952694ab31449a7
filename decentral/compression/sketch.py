"""A sketch: m signed sums of the numbers, with random signs that all nodes share, so that C is linear.

Number i is added to sum b = i mod m with sign s_i. With n_b numbers in sum b,

    S_b = (1 / n_b) sum over its numbers of s_i x_i;    C(x)_i = s_i S_b

is the orthogonal projection of x onto m random directions, and E C(x)_i = x_i / n_b. So delta = 1 / ceil(d / m);
multiplied by n_b, C is unbiased with omega = ceil(d / m) - 1. It is a count sketch (Charikar, Chen and Farach-Colton
2002) of one row, with numbers assigned to the sums in turn.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.compressor import Flaws, Sink, Source, Space, align
from decentral.compression.in_place import InPlaceCompressor, find_round_flaws
from decentral.compression.random_key import RandomKey
from decentral.config import compression as config
from decentral.primitives.placement import cut
from decentral.primitives.random_words import draw_bits_, place_stream
from decentral.primitives.ranges import count_nonfinite
from decentral.primitives.signs import add_signed_, sum_signed_


class Parts(NamedTuple):
    sums: Tensor  # (m,)
    stream: Tensor  # (1,) int64


@dataclass(frozen=True)
class Sketch(InPlaceCompressor):
    """Sketching compressor. A message has the sums, and the shared stream to refuse messages of other rounds.

    Args:
        sums: m, from 1 to d.
        unbiased: True if C is unbiased; otherwise it is contractive.
    """

    sums: int
    unbiased: bool = False

    def count_bytes(self, size: int) -> int:  # noqa: ARG002
        return self.summed_bytes + 8

    @property
    def _rows(self) -> int:
        """The most terms of a sum. The vector is cut into rows of m numbers."""
        return -(-self.space.size // self.sums)

    @property
    def contraction(self) -> float | None:
        return None if self.unbiased else 1 / self._rows

    @property
    def variance(self) -> float | None:
        return self._rows - 1 if self.unbiased else None

    @property
    def is_linear(self) -> bool:
        return True

    @property
    def summed_bytes(self) -> int:
        return self.sums * self.space.number_bytes

    def _encode(self, source: Source, out: Tensor, key: RandomKey) -> Sequence[Tensor]:
        sums = self.view_numbers(out)
        signs = self._draw_signs(key, out.device)
        nonfinite = sum_signed_(sums, signs, source.x, source.reference)
        if not self.unbiased:
            last_row = self.space.size - (self._rows - 1) * self.sums
            cut(sums, slice(0, last_row)).div_(self._rows)
            if last_row < self.sums:
                sums[last_row:].div_(self._rows - 1)
        stream = place_stream(key.shared_stream, out.device)
        out[-8:].copy_(stream.view(torch.uint8))
        if source.sink is not None:
            add_signed_(*source.sink, signs, sums)
        return nonfinite, count_nonfinite(sums)

    def _parse(self, message: Tensor, key: RandomKey) -> Parts:  # noqa: ARG002
        return Parts(self.view_numbers(message), align(message[-8:]).view(torch.int64))

    def _find_flaws(self, parts: Parts, key: RandomKey) -> Flaws:
        return {**find_round_flaws(parts.stream, key), "sums that are not finite": count_nonfinite(parts.sums)}

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:
        add_signed_(*sink, self._draw_signs(key, sink.target.device), parts.sums)

    def _draw_signs(self, key: RandomKey, device: torch.device) -> Tensor:
        """Return the packed signs of each row, which begins a new random word of 32 bits."""
        words = torch.empty(self._rows * -(-self.sums // 32), dtype=torch.int32, device=device)
        return draw_bits_(words, 32, key.shared_stream).view(torch.uint8).view(self._rows, -1)


def build_sketch(space: Space, section: config.Sketch) -> Sketch:
    """Build `sketch`."""
    return Sketch(space, max(1, int(space.size * section.fraction)), section.unbiased)
