"""Sparsification: a selector chooses k numbers to send, and the others are decoded as zero.

A selector chooses from the whole vector, or a number of numbers of its own from each parameter tensor (`Part`).

The k values form a vector, which another compressor may compress. The contractions of such a chain multiply, and so do
the factors 1 + omega, since the error of the values is orthogonal to what is left out.
"""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from decentral.compression.building import build_compressor
from decentral.compression.compressor import Compressor, Flaws, Sink, Source, Space
from decentral.compression.in_place import InPlaceCompressor
from decentral.compression.random_key import RandomKey
from decentral.config import compression as config
from decentral.errors import ConfigError
from decentral.interface.peer import Block
from decentral.primitives.selection import Part
from decentral.primitives.weighted_sum import add_at_

_Counted = config.TopK | config.Threshold | config.RandomK


class Selection(NamedTuple):
    indices: Tensor  # (k,) int64, distinct
    values: Tensor  # (k,), of x - reference
    nonfinite: Tensor  # (1,), how many numbers are not finite; unless it is 0, the values are undefined


class Selector(Protocol):
    """The choice of k numbers to send, and the encoding of their indices."""

    @property
    @abstractmethod
    def count(self) -> int:
        """k"""

    @property
    @abstractmethod
    def index_bytes(self) -> int:
        """Bytes of the encoded indices in a message."""

    @property
    @abstractmethod
    def contraction(self) -> float:
        """delta if the chosen numbers are sent exactly."""

    @property
    def probability(self) -> float | None:
        """Least probability with which a number is chosen; None if it depends on the numbers."""
        return None

    @property
    def shared(self) -> bool:
        """True if all nodes choose the same numbers in a round."""
        return False

    def divide_by_probabilities(self, values: Tensor) -> Tensor:
        """Return each of the chosen `values: (k,)` divided by the probability that it is chosen, if that is known."""
        return values

    @abstractmethod
    def select(self, source: Source, key: RandomKey) -> Selection: ...

    @abstractmethod
    def write(self, indices: Tensor, key: RandomKey) -> Tensor:
        """Return the bytes of the indices."""

    @abstractmethod
    def read(self, packed: Tensor, key: RandomKey) -> tuple[Tensor, Flaws]:
        """Return the indices `(k,)` that `write` has encoded. Whatever the bytes are, all lie within the vector."""


class Parts(NamedTuple):
    indices: Tensor  # (k,)
    index_flaws: Flaws
    values: Any  # the parts of the values' message


@dataclass(frozen=True)
class Sparsifier(InPlaceCompressor):
    """Sparsifying compressor. A message has the message of the values, and then the encoded indices.

    Args:
        selector: choice of the numbers.
        values: compressor of the k values.
        unbiased: True to divide each value by the probability that it is chosen.
    """

    selector: Selector
    values: Compressor
    unbiased: bool = False

    def count_bytes(self, size: int) -> int:  # noqa: ARG002
        return self.values.message_bytes + self.selector.index_bytes

    @property
    def contraction(self) -> float | None:
        own = self.values.contraction
        return None if self.unbiased or own is None else self.selector.contraction * own

    @property
    def variance(self) -> float | None:
        if not self.unbiased or self.selector.probability is None or self.values.variance is None:
            return None
        return (1 + self.values.variance) / self.selector.probability - 1

    @property
    def is_linear(self) -> bool:
        return self.selector.shared and self.values.is_linear

    @property
    def summed_bytes(self) -> int:
        return self.values.summed_bytes

    def _encode(self, source: Source, out: Tensor, key: RandomKey) -> Sequence[Tensor]:
        indices, values, nonfinite = self.selector.select(source, key)
        if self.unbiased:
            values = self.selector.divide_by_probabilities(values)
        value_message = out[: self.values.message_bytes]
        unsendable = self.values._encode(Source(values), value_message, key)
        out[self.values.message_bytes :].copy_(self.selector.write(indices, key))
        if source.sink is not None:
            self._decode(Parts(indices, {}, self.values._parse(value_message, key)), source.sink, key)
        return nonfinite, *unsendable

    def _parse(self, message: Tensor, key: RandomKey) -> Parts:
        split = self.values.message_bytes
        return Parts(*self.selector.read(message[split:], key), self.values._parse(message[:split], key))

    def _find_flaws(self, parts: Parts, key: RandomKey) -> Flaws:
        return {**self.values._find_flaws(parts.values, key), **parts.index_flaws}

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:
        values = torch.empty(len(parts.indices), dtype=self.space.dtype, device=sink.target.device)
        self.values._decode(parts.values, Sink(values), key)
        if sink.weight is None:
            sink.target.zero_().index_copy_(0, parts.indices, values)
        else:
            add_at_(sink.target, parts.indices, sink.weight, values)


def build_sparsifier(space: Space, selector: Selector, section: Any, parts: tuple[Part, ...] = ()) -> Sparsifier:
    """Build a sparsifier; its values have the layout of the parts, so that each tensor's may have their own norm."""
    selects_per_tensor = isinstance(section, _Counted) and section.per == "tensor"
    if isinstance(section.values, config.QSGD) and section.values.per == "tensor" and not selects_per_tensor:
        raise ConfigError(
            f"found values with per: tensor of a {section.name} that selects from all tensors together; omit per, or "
            "use top-k, threshold or random-k with per: tensor",
            (*section.path, "values"),
        )
    ends = accumulate(part.k for part in parts)
    layout = tuple(Block("", (part.k,), end - part.k) for part, end in zip(parts, ends, strict=True))
    values = build_compressor(section.values, Space(selector.count, space.dtype, layout))
    return Sparsifier(space, selector, values, isinstance(section, config.RandomK) and section.unbiased)


def list_parts(space: Space, section: _Counted) -> tuple[Part, ...]:
    """Return the parts of a vector from which a section selects."""
    if section.k is not None and section.fraction is not None:
        raise ConfigError(f"found both fraction {section.fraction:g} and k {section.k}; give one of them", section.path)
    sizes = space.tensor_sizes if section.per == "tensor" else (space.size,)
    starts = accumulate(sizes, initial=0)
    return tuple(Part(start, size, _count_selected(size, section)) for start, size in zip(starts, sizes, strict=False))


def _count_selected(size: int, section: _Counted) -> int:
    if section.k is not None:
        return min(section.k, size)
    return max(1, int(size * (0.01 if section.fraction is None else section.fraction)))
