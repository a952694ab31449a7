"""What a `FusedPass` hands to the code that runs it. A run repeats few sequences, so each is analyzed only once."""

from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import NamedTuple, TypeAlias

from torch import Tensor

Operation: TypeAlias = tuple[str, tuple[int, ...], int]
"""The name of an operation, the places of its vectors, and the bits of its messages, or 0 if it has none.

A place is an index into `Operands.vectors`, or a negative number for a temporary. The target comes first.
"""
_WITHOUT_TARGET = ("encode", "measure_norm")


class Operands(NamedTuple):
    """The numbers and tensors of one pass."""

    factors: list[float]  # one for each operation
    vectors: list[Tensor]  # each once
    messages: list[Tensor]  # those of each operation in turn, so one may occur several times


@dataclass(frozen=True, eq=False)
class Outline:
    """The operations of a pass, without their operands. Its identity is the key of what is made from it."""

    operations: tuple[Operation, ...]
    messages: tuple[slice, ...]  # for each operation, its part of `Operands.messages`
    message_bits: tuple[int, ...]  # for each of `Operands.messages`
    written_vectors: tuple[int, ...]  # indices into `Operands.vectors`
    written_messages: tuple[int, ...]  # indices into `Operands.messages`

    def list_written(self, operands: Operands) -> list[Tensor]:
        """Return the vectors and messages that the pass changes."""
        vectors = [operands.vectors[index] for index in self.written_vectors]
        return vectors + [operands.messages[index] for index in self.written_messages]


@lru_cache(maxsize=1 << 10)
def build_outline(operations: tuple[Operation, ...], message_counts: tuple[int, ...]) -> Outline:
    """Return the outline of some operations, given how many messages each has."""
    parts = tuple(slice(*bounds) for bounds in pairwise(accumulate(message_counts, initial=0)))
    message_bits: list[int] = []
    written_vectors = set()
    written_messages = []
    for (name, places, bits), count in zip(operations, message_counts, strict=True):
        if name == "encode":
            written_messages.append(len(message_bits))
        if name not in _WITHOUT_TARGET and places[0] >= 0:
            written_vectors.add(places[0])
        message_bits += [bits] * count
    return Outline(operations, parts, tuple(message_bits), tuple(sorted(written_vectors)), tuple(written_messages))
