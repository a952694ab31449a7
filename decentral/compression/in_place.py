"""The base of compressors that need no temporary vector, and the checks that their messages share.

`pack` gets the vector x - h, and `unpack` returns a new one. For a large model, each costs as much time as a fast
compressor takes in all. So the built-in compressors read from a `Source` and write to a `Sink`, by primitives or in
parts that stay in the cache, and `pack` and `unpack` follow from that.
"""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from decentral.compression.codec import NO_KEY
from decentral.compression.compressor import Compressor, Flaws, Source
from decentral.compression.random_key import RandomKey
from decentral.primitives.random_words import place_stream
from decentral.primitives.ranges import count_outside


@dataclass(frozen=True)
class InPlaceCompressor(Compressor):
    """A compressor that implements the steps of `Compressor` itself. Any `size` must be that of its space."""

    @abstractmethod
    def _encode(self, source: Source, out: Tensor, key: RandomKey) -> Sequence[Tensor]: ...

    @abstractmethod
    def _parse(self, message: Tensor, key: RandomKey) -> Any: ...

    def pack(self, values: Tensor, key: RandomKey = NO_KEY) -> Tensor:
        return self.encode(values, self.allocate_message(values.device), key)

    def unpack(self, message: Tensor, size: int, key: RandomKey = NO_KEY) -> Tensor:
        return self.decode(message, message.new_empty(size, dtype=self.space.dtype), key)


def find_padding_flaws(packed: Tensor, bits: int, what: str) -> Flaws:
    """Check that the rest of the last byte is zeros, after so many bits of codes that are each a `what`."""
    if bits % 8 == 0:
        return {}
    return {f"bits after the last {what}": count_outside(packed[-1:], 0, (1 << bits % 8) - 1)}


def find_round_flaws(stream: Tensor, key: RandomKey) -> Flaws:
    """Check that the stream `(1,)` of a message is the one that all nodes share in the key's round."""
    return {"a message of another round or seed": stream != place_stream(key.shared_stream, stream.device)}
