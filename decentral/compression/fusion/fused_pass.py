"""Operations on vectors `(n,)` and their messages, which run together, in one pass over memory.

    fused = begin_pass(x)
    way = fused.create_temporary()
    fused.scale(way, x)
    fused.add_(way, anchor, -1.0)
    fused.encode(4, message, way)
    fused.run()

Each number is rounded as by the same operations of torch, which vectors outside of main memory get.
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

from decentral.compression.block_levels import LEVELS, count_block
from decentral.interface.fused import is_fusible

if TYPE_CHECKING:
    from decentral.compression.fusion.kernels import Kernel

Vector: TypeAlias = Tensor | int
"""A tensor `(n,)`, or what `create_temporary` has returned."""
LEAST_THREAD_NUMBERS = 1 << 18
"""Fewer numbers take less time than a thread takes to start."""
_thread = local()


class FusedPass(ABC):
    """Operations that have taken effect, in their order, once `run` has returned.

    Tensors must be the same or not overlap. A message is uint8, and begins with n numbers as `BlockLevels` writes them.
    """

    @abstractmethod
    def create_temporary(self) -> Vector:
        """Return a vector of zeros that lasts for this pass."""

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
        """Write the message of `source - reference`."""

    @abstractmethod
    def add_decoded_(self, target: Vector, bits: int, messages: Sequence[Tensor], factor: float = 1.0) -> None:
        """Compute `target += factor * decoded` for each message."""

    @abstractmethod
    def add_differences_(
        self, target: Vector, bits: int, message: Tensor, subtracted: Sequence[Tensor], factor: float = 1.0
    ) -> None:
        """Do as `BlockLevels.add_difference_` for each of the messages in `subtracted`."""

    @abstractmethod
    def measure_norm(self, source: Vector) -> None:
        """Let `run` return the norm that a vector has at this point."""

    @abstractmethod
    def run(self) -> float:
        """End the pass; return the norm that was asked for, or 0."""


def begin_pass(like: Tensor, threads: int = 1) -> FusedPass:
    """Return a pass over vectors with the length, dtype and device of `like: (n,)`, for at most so many threads."""
    return _CompiledPass(like, threads) if is_fusible([like]) else _TorchPass(like)


@contextmanager
def compile_in_background() -> Iterator[None]:
    """Let this thread's passes within the context use torch's operations until another thread has their kernel.

    Compiling takes a tenth of a second. Some kernels are first needed in the middle of a run, as when a node returns.
    """
    _thread.must_not_wait = True
    try:
        yield
    finally:
        _thread.must_not_wait = False


def decode_message(bits: int, message: Tensor, size: int) -> Tensor:
    """Return the numbers `(size,)` of a message in main memory, as float32."""
    numbers = torch.empty(size, dtype=torch.float32, device="cpu")
    fused = begin_pass(numbers)
    fused.zero_(numbers)
    fused.add_decoded_(numbers, bits, [message])
    fused.run()
    return numbers


_Memory: TypeAlias = tuple[int, int, float]
"""Of a vector, or of the scales or the codes of a message: the address, the bytes, and the bits for each number."""


class _CompiledPass(FusedPass):
    """Records the operations, and runs their kernel; see `Kernel` for its arguments."""

    def __init__(self, like: Tensor, threads: int) -> None:
        self._like = like
        self._calls: list[tuple[str, tuple[object, ...]]] = []  # of the methods, for `_run_by_torch`
        self._size = like.numel()
        self._dtype = like.dtype
        self._threads = threads
        self._operations: list[tuple[str, tuple[int, ...], int]] = []
        self._factors_and_messages = array("d")
        self._vectors: list[_Memory] = []
        self._messages: list[_Memory] = []
        self._places: dict[int, int] = {}  # of the vectors, by address
        self._read: list[Tensor] = []  # so that no memory is freed before `run`
        self._written: list[Tensor] = []
        self._written_addresses: set[int] = set()
        self._temporaries = 0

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
            self._messages += (address, scale_bytes, 16 / block), (address + scale_bytes, code_bytes, bits)
            self._read.append(message)

    def _place(self, vector: Vector) -> int:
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
        if not isinstance(vector, int):
            self._written.append(vector)
            self._written_addresses.add(vector.data_ptr())
        return self._place(vector)

    def run(self) -> float:
        from decentral.compression.fusion.kernels import compile_kernel, request_kernel  # LLVM takes long to load

        if not self._operations or not self._size:
            return 0.0
        find_kernel = request_kernel if getattr(_thread, "must_not_wait", False) else compile_kernel
        if (kernel := find_kernel(tuple(self._operations), self._dtype.itemsize)) is None:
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
        for _ in range(self._temporaries):  # whose negative numbers count from the end there
            plain.create_temporary()
        for name, arguments in self._calls:
            getattr(plain, name)(*arguments)
        return plain.run()

    def _run_whole_turns(self, kernel: "Kernel", turns: int) -> float:
        addresses = array("q", [address for address, _, _ in (*self._vectors, *self._messages)]).tobytes()
        arguments = self._factors_and_messages.tobytes()
        parts = min(self._threads, self._size // LEAST_THREAD_NUMBERS)
        if parts <= 1:
            return kernel.run(addresses, arguments, 0, turns, kernel.length)
        squares: list[float] = []

        def run_part(part: int, _tensors: object = None) -> None:
            """A helper is given the tensors, so that an interrupt of its caller frees none under it."""
            first, stop = turns * part // parts, turns * (part + 1) // parts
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
        copies: dict[int, tuple[int, int, int]] = {}  # by address: that of the copy, that of the end, and its bytes
        for address, nbytes, bits in memories:
            if address not in copies:
                done = int(turns * kernel.length * bits) // 8
                copies[address] = first + stride * len(copies), address + done, nbytes - done
                ctypes.memmove(*copies[address])
        addresses = array("q", [copies[address][0] for address, _, _ in memories]).tobytes()
        squares = kernel.run(addresses, self._factors_and_messages.tobytes(), 0, 1, count)
        for address in self._written_addresses:
            copy, end, nbytes = copies[address]
            ctypes.memmove(end, copy, nbytes)
        return squares


class _TorchPass(FusedPass):
    """Performs each operation at once, and never waits for a device unless a norm is asked for."""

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
        LEVELS[bits].encode(self._get(source), message, reference)

    def add_decoded_(self, target: Vector, bits: int, messages: Sequence[Tensor], factor: float = 1.0) -> None:
        for message in messages:
            LEVELS[bits].add_(self._get(target), message, factor)

    def add_differences_(
        self, target: Vector, bits: int, message: Tensor, subtracted: Sequence[Tensor], factor: float = 1.0
    ) -> None:
        for other in subtracted:
            LEVELS[bits].add_difference_(self._get(target), message, other, factor)

    def measure_norm(self, source: Vector) -> None:
        self._norm = float(torch.linalg.vector_norm(self._get(source)))

    def run(self) -> float:
        return self._norm

    def _get(self, vector: Vector) -> Tensor:
        return self._temporaries[vector] if isinstance(vector, int) else vector
