"""Collects operations on vectors `(n,)` and on their messages, and runs them together in one pass over memory.

    fused = begin_pass(x)
    difference = fused.create_temporary()
    fused.scale(difference, x)
    fused.add_(difference, anchor, -1.0)
    fused.encode(4, message, difference)
    fused.run()

Streams do their arithmetic this way, in any thread, since its speed is limited by memory. The operations are compiled
to one kernel: by LLVM for main memory, and by Triton for float32 on a GPU. Otherwise, and for codes that have no
compiled version, torch performs them one by one. All three ways give the same bits.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from threading import local
from typing import TypeAlias

import torch
from torch import Tensor

from decentral.compression.block_levels import BlockLevels
from decentral.compression.fusion.outline import Operands, Operation, build_outline
from decentral.compression.fusion.torch_pass import run_by_torch
from decentral.compression.stream_code_table import CODES
from decentral.interface.fused import is_fusible
from decentral.primitives.dispatch import runs_on_kernels

Vector: TypeAlias = Tensor | int
"""An operand of a pass: a tensor `(n,)`, or the number of a temporary, as `create_temporary` returns it."""
_thread = local()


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
        self._is_compilable = True  # until a message has a code that kernels cannot write or read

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

        At 16 bits, differences that may be rounding alone count as 0; see `BlockLevels.add_difference_`.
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
        operands = Operands(self._factors, self._vectors, self._messages)
        if self._is_compilable and is_fusible([like]):
            import decentral.compression.fusion.cpu_pass as cpu_pass  # LLVM takes long to load

            return cpu_pass.run_on_cpu(outline, operands, like, self._threads, getattr(_thread, "may_wait", True))
        if self._is_compilable and runs_on_kernels(like):
            import decentral.compression.kernels.passes as passes

            if passes.is_supported(outline, operands, like):
                passes.run_on_gpu(outline, operands, like)
                return 0.0
        return run_by_torch(outline, operands, like)

    def _record(
        self, name: str, places: tuple[int, ...], factor: float = 1.0, bits: int = 0, messages: Sequence[Tensor] = ()
    ) -> None:
        self._operations.append((name, places, bits))
        self._factors.append(factor)
        self._message_counts.append(len(messages))
        if messages:
            self._messages += messages
            self._is_compilable &= type(CODES[bits]) is BlockLevels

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


@contextmanager
def compile_in_background() -> Iterator[None]:
    """Within the context, this thread does not wait for a kernel: another one compiles it, and torch stands in.

    Compiling takes up to 0.1 s. Some kernels are first needed in the middle of a run, as when a node returns.
    """
    _thread.may_wait = False
    try:
        yield
    finally:
        _thread.may_wait = True


def decode_message(bits: int, message: Tensor, size: int) -> Tensor:
    """Decode a message in main memory, and return its numbers `(size,)` as float32."""
    numbers = torch.empty(size, dtype=torch.float32, device="cpu")
    fused = begin_pass(numbers)
    fused.zero_(numbers)
    fused.add_decoded_(numbers, bits, [message])
    fused.run()
    return numbers
