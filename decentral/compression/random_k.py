"""Random-k: k random numbers (Stich, Cordonnier and Jaggi 2018, arXiv:1809.07599).

delta = k / d; multiplied by d / k, C is unbiased with omega = d / k - 1. If nodes share the stream, all choose the same
numbers in a round, and C is linear. Either way a message has 64 bits from which the indices follow.
One number is drawn from each of k stretches of nearly equal size, from a random offset on. Each number has probability
k / d, on which alone delta and omega depend, and the indices need no sorting. With several parts, each has draws of
its own, and delta and omega are those of the part of which the smallest share is sent.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from decentral.compiled import jit
from decentral.compression.compressor import Array, MalformedMessageError, Source, Space
from decentral.compression.random_key import RandomKey, halves, random_bits, split_stream
from decentral.compression.sparse import Part, Selector
from decentral.compression.top_k_selection import Selection


@dataclass(frozen=True)
class RandomK(Selector):
    """Random selector. A message has the stream's 64 bits, even if shared, to refuse messages of other rounds."""

    space: Space
    parts: tuple[Part, ...]  # in order, of the whole vector together
    is_shared: bool = True

    @cached_property
    def count(self) -> int:
        return sum(part.k for part in self.parts)

    @property
    def index_bytes(self) -> int:
        return 8

    @property
    def contraction(self) -> float:
        return self.probability

    @property
    def probability(self) -> float:
        return min(part.k / part.size for part in self.parts)

    @cached_property
    def inverse_probabilities(self) -> Array:
        each = np.array([1 / (part.k / part.size) for part in self.parts])
        return each if len(each) == 1 else np.repeat(each, [part.k for part in self.parts])

    @property
    def shared(self) -> bool:
        return self.is_shared

    def _stream(self, key: RandomKey) -> int:
        return key.shared_stream if self.is_shared else key.node_stream

    def select(self, source: Source, key: RandomKey) -> Selection:
        indices = self._draw_indices(self._stream(key))
        values = np.empty(self.count, self.space.number_type)
        return Selection(indices, values, int(_pick(source.x, source.reference, indices, values)))

    def write(self, indices: Array, out: Array, key: RandomKey) -> None:  # noqa: ARG002
        out[:] = np.array([self._stream(key)], np.uint64).view(np.uint8)

    def read(self, message: Array, key: RandomKey) -> Array:
        stream = int.from_bytes(message.tobytes(), "little")
        if self.is_shared:
            check_stream(stream, key)
        return self._draw_indices(stream)

    def _draw_indices(self, stream: int) -> Array:
        drawn = [
            draw_indices(part.size, part.k, stream if number == 0 else split_stream(stream, number))
            + np.uint32(part.start)
            for number, part in enumerate(self.parts)
        ]
        return drawn[0] if len(drawn) == 1 else np.concatenate(drawn)


def draw_indices(size: int, k: int, stream: int) -> Array:
    """Draw k distinct indices below `size`, `(k,)` uint32, each with probability k / size, from a 64-bit stream."""
    indices = np.empty(k, np.uint32)
    _draw(indices, size, *halves(stream))
    return indices


def check_stream(found: int, key: RandomKey) -> None:
    """Check that a message belongs to the key's round and seed.

    Raises:
        MalformedMessageError: the message's stream is not the key's shared one.
    """
    if found != key.shared_stream:
        raise MalformedMessageError(
            f"found a message of another round or seed ({found:016x}); required: {key.shared_stream:016x}"
        )


@jit
def _draw(indices: Any, size: Any, low: Any, high: Any) -> None:
    count = indices.size
    offset = np.int64(np.uint64(random_bits(low, high, np.uint32(0xFFFFFFFF))) * np.uint64(size) >> np.uint64(32))
    for i in range(count):
        begin = i * size // count
        stretch = (i + 1) * size // count - begin
        place = begin + np.int64(np.uint64(random_bits(low, high, np.uint32(i))) * np.uint64(stretch) >> np.uint64(32))
        index = place + offset
        indices[i] = index - size if index >= size else index


@jit
def _pick(x: Any, reference: Any, indices: Any, values: Any) -> Any:
    """Copy the numbers at the indices to `values`, and return how many numbers are not finite."""
    unsendable = 0
    for i in range(x.size):
        unsendable += not np.isfinite(x[i])
    beyond = 0
    for i in range(indices.size):
        place = indices[i]
        values[i] = x[place] - reference[place] if reference.size else x[place]
        beyond += not np.isfinite(values[i])
    return unsendable or beyond
