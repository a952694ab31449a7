"""Runs a pass over vectors in main memory by its compiled loop, whose arguments `Kernel` describes.

A simulation runs thousands of small passes in a step. So all that depends only on the outline and the length is cached.
"""

import ctypes
from array import array
from functools import lru_cache
from math import sqrt
from threading import Thread
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.block_levels import count_block
from decentral.compression.fusion.kernels import Kernel, compile_kernel, request_kernel
from decentral.compression.fusion.outline import Operands, Outline
from decentral.compression.fusion.torch_pass import run_by_torch

LEAST_THREAD_NUMBERS = 1 << 18
"""The fewest numbers for which a further thread is started; fewer take less time than its start."""


class _Extents(NamedTuple):
    """How a kernel's memories are laid out. A memory is a vector, or the scales or the codes of a message."""

    arguments: bytes  # of the kernel, with zeros for the factors
    messages: list[tuple[int, int]]  # for each message, the bytes of its scales, and all its bytes
    ends: list[tuple[int, int]]  # for each memory, the bytes that whole turns take, and the bytes after them
    written: list[int]  # the indices of the memories that the kernel changes


def run_on_cpu(outline: Outline, operands: Operands, like: Tensor, threads: int, may_wait: bool) -> float:
    """Run a pass, and return its measured norm, or 0. Unless it `may_wait`, torch stands in while LLVM compiles."""
    size = like.numel()
    dtype = like.dtype
    kernel = (compile_kernel if may_wait else request_kernel)(outline.operations, dtype.itemsize)
    if kernel is None:
        return run_by_torch(outline, operands, like)
    turns, rest = divmod(size, kernel.length)
    extents = _find_extents(outline, len(operands.vectors), dtype.itemsize, size, size - rest)
    addresses = _list_addresses(operands, extents, size, dtype)
    numbers = array("d", extents.arguments)
    numbers[::3] = array("d", operands.factors)
    arguments = numbers.tobytes()
    parts = min(threads, size // LEAST_THREAD_NUMBERS)
    squares = 0.0
    if parts > 1:
        squares = _run_in_threads(kernel, array("q", addresses).tobytes(), arguments, turns, parts, operands)
    elif turns:
        squares = kernel.run(array("q", addresses).tobytes(), arguments, 0, turns, kernel.length)
    if rest:
        squares += _run_last_turn(kernel, addresses, arguments, extents, rest)
    torch.autograd.graph.increment_version(outline.list_written(operands))  # torch has not seen the writes
    return sqrt(squares)


@lru_cache(maxsize=1 << 10)
def _find_extents(outline: Outline, vectors: int, itemsize: int, size: int, whole: int) -> _Extents:
    """Lay out a pass over a number of `vectors` of `size` numbers, the first `whole` of which fill whole turns."""
    arguments = [number for part in outline.messages for number in (0, 2 * part.start, part.stop - part.start)]
    messages = []
    ends = [(whole * itemsize, (size - whole) * itemsize)] * vectors
    for bits in outline.message_bits:
        scales = (2 * whole // count_block(bits), 2 * -((whole - size) // count_block(bits)))
        codes = (whole * bits // 8, ((size - whole) * bits + 7) // 8)
        messages.append((sum(scales), sum(scales) + sum(codes)))
        ends += [scales, codes]
    written = [vectors + 2 * message + half for message in outline.written_messages for half in (0, 1)]
    return _Extents(array("d", arguments).tobytes(), messages, ends, [*outline.written_vectors, *written])


def _list_addresses(operands: Operands, extents: _Extents, size: int, dtype: torch.dtype) -> list[int]:
    """Return the address of each memory, and make sure that the kernel stays within the tensors."""
    addresses = []
    for vector in operands.vectors:
        assert (vector.numel(), vector.dtype, vector.is_cpu) == (size, dtype, True)
        assert vector.is_contiguous()
        addresses.append(vector.data_ptr())
    for message, (scale_bytes, nbytes) in zip(operands.messages, extents.messages, strict=True):
        assert message.is_cpu
        assert message.is_contiguous()
        assert message.nbytes >= nbytes
        address = message.data_ptr()
        addresses += (address, address + scale_bytes)
    return addresses


def _run_in_threads(kernel: Kernel, addresses: bytes, arguments: bytes, turns: int, parts: int, kept: object) -> float:
    """Divide the first `turns` turns among `parts` threads; return the sum of the measured squares."""
    squares: list[float] = []

    def run_part(part: int, _tensors: object = None) -> None:
        """Run one thread's turns. `_tensors` keeps the memory alive if the calling thread is interrupted."""
        first = turns * part // parts
        stop = turns * (part + 1) // parts
        squares.append(kernel.run(addresses, arguments, first, stop, kernel.length))

    helpers = [Thread(target=run_part, args=(part, kept), daemon=True) for part in range(1, parts)]
    for helper in helpers:
        helper.start()
    run_part(0)
    for helper in helpers:
        helper.join()
    return sum(squares)


def _run_last_turn(kernel: Kernel, addresses: list[int], arguments: bytes, extents: _Extents, count: int) -> float:
    """Run the kernel on padded copies of the last `count` numbers, since it reads and writes whole turns."""
    stride = kernel.length * torch.float64.itemsize
    padded = array("B", bytes(stride * len(addresses)))
    first, _ = padded.buffer_info()
    copies: dict[int, int] = {}  # their addresses, by those of the memories
    for address, (done, nbytes) in zip(addresses, extents.ends, strict=True):
        if address not in copies:
            copies[address] = first + stride * len(copies)
            ctypes.memmove(copies[address], address + done, nbytes)
    squares = kernel.run(array("q", [copies[address] for address in addresses]).tobytes(), arguments, 0, 1, count)
    for index in extents.written:
        done, nbytes = extents.ends[index]
        ctypes.memmove(addresses[index] + done, copies[addresses[index]], nbytes)
    return squares
