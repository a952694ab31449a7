"""Collects operations on vectors `(n,)` and on their messages, and runs them together in one pass over memory.

    fused = begin_pass(x)
    difference = fused.create_temporary()
    fused.scale(difference, x)
    fused.add_(difference, anchor, -1.0)
    fused.encode(4, message, difference)
    fused.run()

Streams do their arithmetic this way, in any thread, since its speed is limited by memory. For vectors in main memory
the operations are compiled to one loop, the kernel. On other devices, and for codes that have no compiled version,
torch performs them one by one. Both ways give the same bits.
"""

import ctypes
from abc import ABC, abstractmethod
from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import sqrt
from threading import Thread, local
from typing import TYPE_CHECKING, TypeAlias

import torch
from torch import Tensor

from decentral.compression.block_levels import BlockLevels, count_block
from decentral.compression.stream_code_table import CODES
from decentral.interface.fused import is_fusible

if TYPE_CHECKING:
    from decentral.compression.fusion.kernels import Kernel, Operation

Vector: TypeAlias = Tensor | int
"""An operand of a pass: a tensor `(n,)`, or the number of a temporary, as `create_temporary` returns it."""
LEAST_THREAD_NUMBERS = 1 << 18
"""The fewest numbers for which a further thread is started; fewer take less time than its start."""
_thread = local()


class FusedPass(ABC):
    """A sequence of operations on vectors of one length. Read their results only after `run` has returned.

    Any two tensors must be the same or not overlap. A message is a tensor of uint8 that begins with n encoded numbers.
    `bits` names the message's code, as a key of `CODES`.
    """

    @abstractmethod
    def create_temporary(self) -> Vector:
        """Return a vector of zeros that only the operations of this pass can use."""

    @abstractmethod
    def zero_(self, target: Vector) -> None:
        """Compute `target = 0`."""

    @abstractmethod
    def scale(self, target: Vector, source: Vector, factor: float = 1.0) -> None:
        """Compute `target = factor * source`."""

    @abstractmethod
    def add_(self, target: Vector, source: Vector, factor: float = 1.0) -> None:
        """Compute `target += factor * source`."""

    @abstractmethod
    def encode(self, bits: int, message: Tensor, source: Vector, reference: Tensor | None = None) -> None:
        """Encode `source - reference`, or `source` alone, into `message`."""

    @abstractmethod
    def add_decoded_(self, target: Vector, bits: int, messages: Sequence[Tensor], factor: float = 1.0) -> None:
        """Decode each of the messages, and compute `target += factor * decoded`."""

    @abstractmethod
    def add_differences_(
        self, target: Vector, bits: int, message: Tensor, subtracted: Sequence[Tensor], factor: float = 1.0
    ) -> None:
        """Compute `target += factor * (message - other)`, both decoded, for each other message in `subtracted`.

        At 16 bits, differences that may be rounding alone count as 0; see `BlockLevels.add_difference_`.
        """

    @abstractmethod
    def measure_norm(self, source: Vector) -> None:
        """Make `run` return the 2-norm that `source` has at this point of the sequence. Call it once at most."""

    @abstractmethod
    def run(self) -> float:
        """Complete all operations, and return the result of `measure_norm`, or 0. Call it once, at the end."""


def begin_pass(like: Tensor, threads: int = 1) -> FusedPass:
    """Return an empty pass for vectors with the length, dtype and device of `like`; it may use `threads` threads."""
    return _CompiledPass(like, threads) if is_fusible([like]) else _TorchPass(like)


@contextmanager
def compile_in_background() -> Iterator[None]:
    """Within the context, this thread does not wait for a kernel: another one compiles it, and torch stands in.

    Compiling takes up to 0.1 s. Some kernels are first needed in the middle of a run, as when a node returns.
    """
    _thread.must_not_wait = True
    try:
        yield
    finally:
        _thread.must_not_wait = False


def decode_message(bits: int, message: Tensor, size: int) -> Tensor:
    """Decode a message in main memory, and return its numbers `(size,)` as float32."""
    numbers = torch.empty(size, dtype=torch.float32, device="cpu")
    fused = begin_pass(numbers)
    fused.zero_(numbers)
    fused.add_decoded_(numbers, bits, [message])
    fused.run()
    return numbers


_Memory: TypeAlias = tuple[int, int, float]
"""A vector, or the scales or the codes of a message: its address, its length in bytes, and its bits for each number.

It is a plain tuple since each pass makes many, and a named one takes several times as long to make.
"""


class _CompiledPass(FusedPass):
    """Records the operations, and performs them in `run` by a kernel. `Kernel` describes what a kernel is given.

    A kernel refers to a vector by its place: its index in `_vectors`, or a negative number for a temporary. One turn of
    a kernel's loop handles `kernel.length` numbers of each vector.
    """

    def __init__(self, like: Tensor, threads: int) -> None:
        self._like = like
        self._calls: list[tuple[str, tuple[object, ...]]] = []  # method and arguments, for `_run_by_torch`
        self._size = like.numel()
        self._dtype = like.dtype
        self._threads = threads
        self._operations: list[Operation] = []
        self._factors_and_messages = array("d")  # the kernel's `arguments`
        self._vectors: list[_Memory] = []
        self._messages: list[_Memory] = []
        self._places: dict[int, int] = {}  # of the vectors, by address
        self._read: list[Tensor] = []  # so that no memory is freed before `run`
        self._written: list[Tensor] = []
        self._written_addresses: set[int] = set()
        self._temporaries = 0
        self._is_compilable = True  # until a message has a code that kernels cannot write or read

    def create_temporary(self) -> Vector:
        self._temporaries += 1
        return -self._temporaries

    def zero_(self, target: Vector) -> None:
        self._calls.append(("zero_", (target,)))
        self._record("zero_", (self._write(target),))

    def scale(self, target: Vector, source: Vector, factor: float = 1.0) -> None:
        self._calls.append(("scale", (target, source, factor)))
        self._record("copy_" if factor == 1 else "scale", (self._write(target), self._place(source)), factor)

    def add_(self, target: Vector, source: Vector, factor: float = 1.0) -> None:
        self._calls.append(("add_", (target, source, factor)))
        self._record("add_", (self._write(target), self._place(source)), factor)

    def encode(self, bits: int, message: Tensor, source: Vector, reference: Tensor | None = None) -> None:
        self._calls.append(("encode", (bits, message, source, reference)))
        vectors = (self._place(source),) if reference is None else (self._place(source), self._place(reference))
        self._record("encode", vectors, 1.0, bits, [message])
        self._written.append(message)
        self._written_addresses.update(address for address, _, _ in self._messages[-2:])

    def add_decoded_(self, target: Vector, bits: int, messages: Sequence[Tensor], factor: float = 1.0) -> None:
        self._calls.append(("add_decoded_", (target, bits, [*messages], factor)))
        if messages:
            self._record("add_decoded_", (self._write(target),), factor, bits, messages)

    def add_differences_(
        self, target: Vector, bits: int, message: Tensor, subtracted: Sequence[Tensor], factor: float = 1.0
    ) -> None:
        self._calls.append(("add_differences_", (target, bits, message, [*subtracted], factor)))
        if subtracted:
            self._record("add_differences_", (self._write(target),), factor, bits, [message, *subtracted])

    def measure_norm(self, source: Vector) -> None:
        self._calls.append(("measure_norm", (source,)))
        self._record("measure_norm", (self._place(source),))

    def _record(
        self, name: str, vectors: tuple[int, ...], factor: float = 1.0, bits: int = 0, messages: Sequence[Tensor] = ()
    ) -> None:
        if bits and type(CODES[bits]) is not BlockLevels:
            self._is_compilable = False
            return
        self._operations.append((name, vectors, bits))
        self._factors_and_messages.extend((factor, len(self._messages), len(messages)))
        for message in messages:
            block = count_block(bits)
            scale_bytes = 2 * -(-self._size // block)
            code_bytes = (self._size * bits + 7) // 8
            assert message.is_cpu
            assert message.is_contiguous()
            assert message.nbytes >= scale_bytes + code_bytes
            address = message.data_ptr()
            self._messages.append((address, scale_bytes, 16 / block))
            self._messages.append((address + scale_bytes, code_bytes, bits))
            self._read.append(message)

    def _place(self, vector: Vector) -> int:
        """Return the place of a vector, and give it one at its first use."""
        if isinstance(vector, int):
            return vector
        address = vector.data_ptr()
        if address not in self._places:
            assert (vector.numel(), vector.dtype, vector.is_cpu) == (self._size, self._dtype, True)
            assert vector.is_contiguous()
            self._places[address] = len(self._vectors)
            self._vectors.append((address, vector.nbytes, 8 * self._dtype.itemsize))
            self._read.append(vector)
        return self._places[address]

    def _write(self, vector: Vector) -> int:
        """Return the place of a vector, and note that the pass writes to it."""
        if not isinstance(vector, int):
            self._written.append(vector)
            self._written_addresses.add(vector.data_ptr())
        return self._place(vector)

    def run(self) -> float:
        from decentral.compression.fusion.kernels import compile_kernel, request_kernel  # LLVM takes long to load

        if not self._is_compilable:
            return self._run_by_torch()
        if not self._operations or not self._size:
            return 0.0
        find_kernel = request_kernel if getattr(_thread, "must_not_wait", False) else compile_kernel
        kernel = find_kernel(tuple(self._operations), self._dtype.itemsize)
        if kernel is None:
            return self._run_by_torch()
        turns, rest = divmod(self._size, kernel.length)
        squares = self._run_whole_turns(kernel, turns) if turns else 0.0
        if rest:
            squares += self._run_last_turn(kernel, turns, rest)
        torch.autograd.graph.increment_version(self._written)  # torch has not seen the writes
        return sqrt(squares)

    @torch.no_grad()
    def _run_by_torch(self) -> float:
        plain = _TorchPass(self._like)
        for _ in range(self._temporaries):  # their negative numbers index the list of `plain` from its end
            plain.create_temporary()
        for name, arguments in self._calls:
            getattr(plain, name)(*arguments)
        return plain.run()

    def _run_whole_turns(self, kernel: "Kernel", turns: int) -> float:
        """Run the first `turns` turns, divided among threads; return the sum of the measured squares."""
        addresses = array("q", [address for address, _, _ in (*self._vectors, *self._messages)]).tobytes()
        arguments = self._factors_and_messages.tobytes()
        parts = min(self._threads, self._size // LEAST_THREAD_NUMBERS)
        if parts <= 1:
            return kernel.run(addresses, arguments, 0, turns, kernel.length)
        squares: list[float] = []

        def run_part(part: int, _tensors: object = None) -> None:
            """Run one thread's turns. `_tensors` keeps the memory alive if the calling thread is interrupted."""
            first = turns * part // parts
            stop = turns * (part + 1) // parts
            squares.append(kernel.run(addresses, arguments, first, stop, kernel.length))

        helpers = [Thread(target=run_part, args=(part, self._read), daemon=True) for part in range(1, parts)]
        for helper in helpers:
            helper.start()
        run_part(0)
        for helper in helpers:
            helper.join()
        return sum(squares)

    def _run_last_turn(self, kernel: "Kernel", turns: int, count: int) -> float:
        """Run the kernel on padded copies of the last `count` numbers, since it reads and writes whole turns."""
        memories = (*self._vectors, *self._messages)
        stride = kernel.length * self._dtype.itemsize
        padded = bytearray(stride * len(memories))
        first = ctypes.addressof(ctypes.c_char.from_buffer(padded))
        copies: dict[int, tuple[int, int, int]] = {}  # by address, the arguments of memmove: target, source, bytes
        for address, nbytes, bits in memories:
            if address not in copies:
                done = int(turns * kernel.length * bits) // 8
                copy = first + stride * len(copies)
                copies[address] = (copy, address + done, nbytes - done)
                ctypes.memmove(*copies[address])
        addresses = array("q", [copies[address][0] for address, _, _ in memories]).tobytes()
        squares = kernel.run(addresses, self._factors_and_messages.tobytes(), 0, 1, count)
        for address in self._written_addresses:
            copy, original, nbytes = copies[address]
            ctypes.memmove(original, copy, nbytes)
        return squares


class _TorchPass(FusedPass):
    """Performs each operation at once, by torch. Only `measure_norm` makes the host wait for a GPU."""

    def __init__(self, like: Tensor) -> None:
        self._like = like
        self._temporaries: list[Tensor] = []
        self._norm = 0.0

    def create_temporary(self) -> Vector:
        self._temporaries.append(torch.zeros_like(self._like))
        return len(self._temporaries) - 1

    def zero_(self, target: Vector) -> None:
        self._get(target).zero_()

    def scale(self, target: Vector, source: Vector, factor: float = 1.0) -> None:
        torch.mul(self._get(source), factor, out=self._get(target))

    def add_(self, target: Vector, source: Vector, factor: float = 1.0) -> None:
        self._get(target).add_(self._get(source), alpha=factor)

    def encode(self, bits: int, message: Tensor, source: Vector, reference: Tensor | None = None) -> None:
        CODES[bits].encode(self._get(source), message, reference)

    def add_decoded_(self, target: Vector, bits: int, messages: Sequence[Tensor], factor: float = 1.0) -> None:
        for message in messages:
            CODES[bits].add_(self._get(target), message, factor)

    def add_differences_(
        self, target: Vector, bits: int, message: Tensor, subtracted: Sequence[Tensor], factor: float = 1.0
    ) -> None:
        for other in subtracted:
            CODES[bits].add_difference_(self._get(target), message, other, factor)

    def measure_norm(self, source: Vector) -> None:
        self._norm = float(torch.linalg.vector_norm(self._get(source)))

    def run(self) -> float:
        return self._norm

    def _get(self, vector: Vector) -> Tensor:
        return self._temporaries[vector] if isinstance(vector, int) else vector
