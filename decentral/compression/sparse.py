"""Sparsification: a selector chooses k numbers to send, and the others are decoded as zero.

A selector chooses from the whole vector, or a number of numbers of its own from each parameter tensor (`Part`).

The k values form a vector, which another compressor may compress. The contractions of such a chain multiply, and so do
the factors 1 + omega, since the error of the values is orthogonal to what is left out.
"""

from abc import abstractmethod
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
from torch import Tensor

from decentral.compiled import jit
from decentral.compression.compressor import Array, Compressor, Sink, Source
from decentral.compression.gpu_dispatch import GPUKernels
from decentral.compression.random_key import RandomKey
from decentral.compression.top_k_selection import Selection


class Part(NamedTuple):
    """A part of the vector, the whole or one parameter tensor, and how many of its numbers are sent."""

    start: int
    size: int
    k: int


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
    def inverse_probabilities(self) -> Array:
        """One by the probability of each chosen number, `(k,)`, or `(1,)` if it is the same for all."""
        return np.ones(1)

    @property
    def shared(self) -> bool:
        """True if all nodes choose the same numbers in a round."""
        return False

    def load_kernels(self, values: GPUKernels, value_bytes: int) -> GPUKernels:  # noqa: ARG002
        """Return the GPU kernels, given those for the values."""
        raise ValueError(f"found vectors on a GPU; {type(self).__name__} has no kernels for them")

    @property
    def has_kernels(self) -> bool:
        return False

    @abstractmethod
    def select(self, source: Source, key: RandomKey) -> Selection: ...

    @abstractmethod
    def write(self, indices: Array, out: Array, key: RandomKey) -> None:
        """Encode the indices into `out: (bytes,)`."""

    @abstractmethod
    def read(self, message: Array, key: RandomKey) -> Array:
        """Return the indices `(k,)` that `write` encoded, uint32, each below d.

        Raises:
            MalformedMessageError: the message has no such indices.
        """


class Parts(NamedTuple):
    indices: Array  # (k,)
    values: Any  # the parts of the values' message


@dataclass(frozen=True)
class Sparsifier(Compressor):
    """Sparsifying compressor. A message has the message of the values, and then the encoded indices.

    Args:
        selector: choice of the numbers.
        values: compressor of the k values.
        unbiased: True to divide each value by the probability that it is chosen.
    """

    selector: Selector
    values: Compressor
    unbiased: bool = False

    @property
    def message_bytes(self) -> int:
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

    @property
    def has_kernels(self) -> bool:
        return self.selector.has_kernels and self.values.has_kernels

    def load_kernels(self) -> GPUKernels:
        if not self.has_kernels:
            return super().load_kernels()
        return self.selector.load_kernels(self.values.load_kernels(), self.values.message_bytes)

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:  # noqa: ARG002
        selection = self.selector.select(source, key)
        if selection.unsendable:
            return selection.unsendable
        values = selection.values
        if self.unbiased:
            values = values * self.selector.inverse_probabilities.astype(self.space.number_type)
        value_message = out[: self.values.message_bytes]
        index_message = out[self.values.message_bytes :]
        unsendable = self.values._encode(
            Source(values, values[:0], values[:0], self.space.number_type(1)), value_message, key, None
        )
        if unsendable:
            return unsendable
        self.selector.write(selection.indices, index_message, key)
        if source.target.size:
            values = self._decode_values(self.values._parse(value_message, key), key)
            _scatter(selection.indices, values, source.target, source.step, True)
        return 0

    def _parse(self, message: Array, key: RandomKey) -> Parts:
        values = self.values._parse(message[: self.values.message_bytes], key)
        return Parts(self.selector.read(message[self.values.message_bytes :], key), values)

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:
        if not sink.adding:
            sink.target[:] = 0
        _scatter(parts.indices, self._decode_values(parts.values, key), *sink)

    def _decode_values(self, parts: Any, key: RandomKey) -> Array:
        values = np.empty(self.selector.count, self.space.number_type)
        self.values._decode(parts, Sink(values, self.space.number_type(1), False), key)
        return values


@jit
def _scatter(indices: Any, values: Any, target: Any, weight: Any, adding: Any) -> None:
    if adding:
        for i in range(indices.size):
            target[indices[i]] += weight * values[i]
    else:
        for i in range(indices.size):
            target[indices[i]] = values[i]
