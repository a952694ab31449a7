"""Collects operations on vectors `(n,)` and on their messages, and runs them together in one pass over memory.

    fused = begin_pass(x)
    difference = fused.create_temporary()
    fused.scale(difference, x)
    fused.add_(difference, anchor, -1.0)
    fused.encode(4, message, difference)
    fused.run()

Streams do their arithmetic this way, in any thread, since its speed is limited by memory. A pass is one call of the
primitive `sweep`.
"""

from collections.abc import Sequence
from typing import TypeAlias

import torch
from torch import Tensor

from decentral.compression.stream_codes import CODES
from decentral.primitives.sweep import Operands, Operation, build_outline, sweep

Vector: TypeAlias = Tensor | int
"""An operand of a pass: a tensor `(n,)`, or the number of a temporary, as `create_temporary` returns it."""


class FusedPass:
    """A sequence of operations on vectors of one length. Read their results only after `run` has returned.

    Any two tensors must be the same or not overlap. A message is a tensor of uint8 that begins with n encoded numbers.
    `bits` names the message's code, as a key of `CODES`.
    """

    def __init__(self, like: Tensor, threads: int) -> None:
        self._like = like
        self._threads = threads
        self._operations: list[Operation] = []
        self._message_counts: list[int] = []  # of each operation
        self._factors: list[float] = []
        self._vectors: list[Tensor] = []
        self._messages: list[Tensor] = []
        self._places: dict[int, int] = {}  # of the vectors, by address
        self._temporaries = 0

    def create_temporary(self) -> Vector:
        """Return a vector of zeros that only the operations of this pass can use."""
        self._temporaries += 1
        return -self._temporaries

    def zero_(self, target: Vector) -> None:
        """Compute `target = 0`."""
        self._record("zero_", (self._place(target),))

    def scale(self, target: Vector, source: Vector, factor: float = 1.0) -> None:
        """Compute `target = factor * source`."""
        self._record("copy_" if factor == 1 else "scale", (self._place(target), self._place(source)), factor)

    def add_(self, target: Vector, source: Vector, factor: float = 1.0) -> None:
        """Compute `target += factor * source`."""
        self._record("add_", (self._place(target), self._place(source)), factor)

    def encode(self, bits: int, message: Tensor, source: Vector, reference: Tensor | None = None) -> None:
        """Encode `source - reference`, or `source` alone, into `message`."""
        places = (self._place(source),) if reference is None else (self._place(source), self._place(reference))
        self._record("encode", places, 1.0, bits, (message,))

    def add_decoded_(self, target: Vector, bits: int, messages: Sequence[Tensor], factor: float = 1.0) -> None:
        """Decode each of the messages, and compute `target += factor * decoded`."""
        if messages:
            self._record("add_decoded_", (self._place(target),), factor, bits, messages)

    def add_differences_(
        self, target: Vector, bits: int, message: Tensor, subtracted: Sequence[Tensor], factor: float = 1.0
    ) -> None:
        """Compute `target += factor * (message - other)`, both decoded, for each other message in `subtracted`.

        At 16 bits, differences that may be rounding alone count as 0.
        """
        if subtracted:
            self._record("add_differences_", (self._place(target),), factor, bits, (message, *subtracted))

    def measure_norm(self, source: Vector) -> None:
        """Make `run` return the 2-norm that `source` has at this point of the sequence. Call it once at most.

        On a GPU the host then waits, and torch performs the operations.
        """
        self._record("measure_norm", (self._place(source),))

    def run(self) -> float:
        """Complete all operations, and return the result of `measure_norm`, or 0. Call it once, at the end."""
        like = self._like
        if not self._operations or not like.numel() or like.is_meta:
            return 0.0
        outline = build_outline(tuple(self._operations), tuple(self._message_counts))
        return sweep(like, outline, Operands(self._factors, self._vectors, self._messages), self._threads)

    def _record(
        self, name: str, places: tuple[int, ...], factor: float = 1.0, bits: int = 0, messages: Sequence[Tensor] = ()
    ) -> None:
        self._operations.append((name, places, CODES[bits] if messages else None))
        self._factors.append(factor)
        self._message_counts.append(len(messages))
        self._messages += messages

    def _place(self, vector: Vector) -> int:
        """Return the place of a vector, and give it one at its first use."""
        if isinstance(vector, int):
            return vector
        address = vector.data_ptr()
        if address not in self._places:
            self._places[address] = len(self._vectors)
            self._vectors.append(vector)
        return self._places[address]


def begin_pass(like: Tensor, threads: int = 1) -> FusedPass:
    """Return an empty pass for vectors with the length, dtype and device of `like`; it may use `threads` threads."""
    return FusedPass(like, threads)


def decode_message(bits: int, message: Tensor, size: int) -> Tensor:
    """Decode a message in CPU memory, and return its numbers `(size,)` as float32."""
    numbers = torch.empty(size, dtype=torch.float32, device="cpu")
    fused = begin_pass(numbers)
    fused.zero_(numbers)
    fused.add_decoded_(numbers, bits, [message])
    fused.run()
    return numbers
