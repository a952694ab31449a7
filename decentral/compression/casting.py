"""Casts to 16-bit floats: rounded to the nearest, ties to even, so not unbiased. Numbers out of range are refused.

bf16   8 bits of significand, range of float32: relative error up to 2^-8
fp16  11 bits of significand, from 2^-14 to 65504: relative error up to 2^-11; smaller numbers lose precision
none  the vector's own dtype: the identity, with which every compressed method must equal its uncompressed form
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from decentral.compression.compressor import Source, Space
from decentral.compression.in_place import InPlaceCompressor
from decentral.compression.random_key import RandomKey
from decentral.primitives.placement import cut, split_range
from decentral.primitives.ranges import count_nonfinite
from decentral.primitives.weighted_sum import add_weighted_

_FORMATS = {"bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True)
class Cast(InPlaceCompressor):
    """Casting compressor. A message has the elements in the dtype `format`."""

    dtypes = (torch.float16, torch.bfloat16, torch.float32, torch.float64)

    format: torch.dtype

    def count_bytes(self, size: int) -> int:
        return size * self.format.itemsize

    @property
    def is_exact(self) -> bool:
        """True for the identity."""
        return self.format == self.space.dtype

    @property
    def contraction(self) -> float:
        return 1.0 if self.is_exact else 1.0 - (torch.finfo(self.format).eps / 2) ** 2

    @property
    def variance(self) -> float | None:
        return 0.0 if self.is_exact else None

    @property
    def is_linear(self) -> bool:
        return self.is_exact

    def add_differences(
        self, x: Tensor, weights: Mapping[int, float], messages: Mapping[int, Tensor], key: RandomKey
    ) -> None:
        if not x.is_meta:
            others = sorted(weights.keys() - {key.node})
            own, *vectors = (self.read(messages[j].to(x.device), key, j) for j in (key.node, *others))
            add_weighted_(self._flatten(x, torch.float64), [weights[j] for j in others], vectors, own)

    def _encode(self, source: Source, out: Tensor, key: RandomKey) -> Sequence[Tensor]:  # noqa: ARG002
        numbers = out.view(self.format)
        for part, scratch in split_range(source.x, self.space.size):
            rounded = cut(numbers, part)
            values = source.load_part(part, rounded if self.is_exact else scratch)
            if values.dtype == torch.float64 and not self.is_exact:
                values = values.float()  # only some versions of torch round twice like this, and the bits would differ
            if values is not rounded:
                rounded.copy_(values)
            if source.sink is not None:
                source.sink.put_(rounded, part)
        return [count_nonfinite(numbers)]

    def _parse(self, message: Tensor, key: RandomKey) -> Tensor:  # noqa: ARG002
        return message.view(self.format)

    def _add(self, total: Tensor, weights: Sequence[float], parsed: Sequence[Any], key: RandomKey) -> None:  # noqa: ARG002
        add_weighted_(total, weights, parsed)  # in one pass


def build_cast(space: Space, section: Any) -> Cast:
    """Build `none`, `bf16` or `fp16`."""
    return Cast(space, _FORMATS.get(section.name, space.dtype))
