"""Compiles the operations of a `FusedPass` to one loop of machine code, by LLVM. Such a loop is called a kernel.

Each turn of the loop takes 64 or 256 numbers of every vector through all operations. These numbers stay in registers or
on the stack, so each vector is read and written once at most. A kernel does not hold the GIL, so any thread may run it
while the training goes on.

A turn of 256 numbers is an inner loop over four parts of 64, since LLVM's time grows with the length of its vectors.
Only encoding at 16 bits needs all 256 at once. It ends a stage, and the operations after it have another inner loop.
"""

import ctypes
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import reduce
from itertools import pairwise
from operator import add
from threading import Lock, Thread, main_thread
from typing import Any, NamedTuple

from llvmlite import ir

from decentral.compression.block_levels import BLOCK, WIDE_BLOCK, count_block
from decentral.compression.fusion.lanes import FLOAT32, FLOAT64, INT32, INT64, Lanes
from decentral.compression.fusion.level_codes import BlockAddresses, read_part, write_block
from decentral.compression.fusion.machine_code import load_function
from decentral.compression.fusion.outline import Operation
from decentral.compression.fusion.words import prefetch, repeat

_SIGNATURE = ctypes.CFUNCTYPE(ctypes.c_double, ctypes.c_char_p, ctypes.c_char_p, *[ctypes.c_int64] * 3)
_MASKS = ir.Constant.literal_array([INT32(-1)] * WIDE_BLOCK + [INT32(0)] * WIDE_BLOCK)  # a mask is a slice of these
_SUMS = 8  # lanes of the sum of squares
_kernels: dict[object, "Kernel"] = {}
_requested: set[object] = set()  # keys of the kernels that were left to a background thread
_compiling = Lock()


class Kernel(NamedTuple):
    """A compiled loop.

    Attributes:
        run: `run(addresses, arguments, first, stop, count)` performs the turns from `first` up to `stop`, and returns
            the sum of the squares that `measure_norm` has asked for.
            `addresses` has an int64 for each vector, and then two for each message: of its scales and of its codes.
            `arguments` has three float64 for each operation: its factor, the index of its first message's address
            among the addresses of messages, and the number of its messages.
            `count` says how many numbers of a turn exist; it is less than `length` only at the end of the vectors.
        length: numbers in a turn of the loop.
    """

    run: Callable[[bytes, bytes, int, int, int], float]
    length: int


def compile_kernel(operations: tuple[Operation, ...], itemsize: int) -> Kernel:
    """Return the kernel of some operations on vectors of float32 or float64; each is loaded once in a process."""
    key = operations, itemsize
    if key not in _kernels:
        with _compiling:
            if key not in _kernels:
                _kernels[key] = _compile(operations, itemsize)
    return _kernels[key]


def request_kernel(operations: tuple[Operation, ...], itemsize: int) -> Kernel | None:
    """Return the kernel if it is compiled already. Otherwise return None, and let a background thread compile it."""
    key = operations, itemsize
    # The process must not exit while LLVM works. So the thread is no daemon, and none starts after the main one ends.
    if key not in _kernels and key not in _requested and main_thread().is_alive():
        _requested.add(key)
        Thread(target=compile_kernel, args=key, name="decentral compiler", daemon=False).start()
    return _kernels.get(key)


def _compile(operations: tuple[Operation, ...], itemsize: int) -> Kernel:
    length = max(count_block(bits) for _, _, bits in operations)

    def write_module() -> ir.Module:
        module = ir.Module()
        function = ir.Function(module, ir.FunctionType(FLOAT64, [INT64] * 5), "kernel")
        _LoopWriter(function, length, itemsize).write(operations)
        return module

    address = load_function("kernel", repr((operations, itemsize)), write_module)
    return Kernel(_SIGNATURE(address), length)


def _split_stages(operations: tuple[Operation, ...]) -> list[range]:
    """Return the indices of each stage's operations."""
    ends = [i + 1 for i, (name, _, bits) in enumerate(operations) if name == "encode" and count_block(bits) > BLOCK]
    return [range(*bounds) for bounds in pairwise(sorted({0, *ends, len(operations)}))]


class _LoopWriter:
    """Emits the LLVM instructions of a kernel. Its methods run once, at compile time.

    The operation `name` is emitted by the method `_name`, which gets the places of the operation's vectors. Before
    that, `write` sets `_bits`, `_factor`, `_message` (the place of the first message) and `_messages` (their number).
    """

    def __init__(self, function: Any, length: int, itemsize: int) -> None:
        self._builder = ir.IRBuilder(function.append_basic_block())
        self._addresses, self._arguments, self._first, self._stop, self._count = function.args
        self._length = length
        self._itemsize = itemsize
        self._element = FLOAT32 if itemsize == 4 else FLOAT64
        self._zeros = Lanes.of_constants(self._builder, self._element, [0.0] * BLOCK)
        self._masks = ir.GlobalVariable(function.module, _MASKS.type, "masks")
        self._masks.initializer = _MASKS
        self._masks.global_constant = True
        self._values: dict[int, Lanes] = {}  # by vector, as far as this stage has loaded or computed them
        self._kept: dict[int, Any] = {}  # by vector, where an earlier stage has left its numbers on the stack
        self._wide_block: Any = None  # where this stage leaves the numbers that are encoded after it
        self._written: set[int] = set()

    def write(self, operations: tuple[Operation, ...]) -> None:
        """Emit the loop."""
        builder = self._builder
        vectors = 1 + max(place for _, places, _ in operations for place in (-1, *places))
        arguments = [self._read_arguments(index, vectors) for index in range(len(operations))]
        zeros = Lanes.of_constants(builder, FLOAT32, [0.0] * _SUMS)
        total = [zeros]
        with repeat(self._builder, self._first, self._stop, total) as self._turn:
            self._squares = [zeros]  # of this turn
            for stage in _split_stages(operations):
                with self._repeat_for_parts() as self._part:
                    for index in stage:
                        name, places, self._bits = operations[index]
                        self._factor, self._message, self._messages = arguments[index]
                        getattr(self, f"_{name}")(*places)
                    self._store_values({place for _, places, _ in operations[stage.stop :] for place in places})
                if self._wide_block is not None:
                    self._write_wide_block()
            total[0] += self._squares[0]
        builder.ret(builder.extract_element(total[0].fold(add).convert(FLOAT64).value, INT32(0)))

    def _zero_(self, target: int) -> None:
        self._set(target, self._zeros)

    def _copy_(self, target: int, source: int) -> None:
        self._set(target, self._get(source))

    def _scale(self, target: int, source: int) -> None:
        self._set(target, self._get(source) * self._factor)

    def _add_(self, target: int, source: int) -> None:
        self._set(target, self._get(source).multiply_add(self._factor, self._get(target)))

    def _measure_norm(self, source: int) -> None:
        values = (self._get(source).convert(FLOAT32).view(INT32) & self._load_mask(BLOCK)).view(FLOAT32)
        self._squares[0] = reduce(add, (values * values).split(_SUMS), self._squares[0])

    def _encode(self, source: int, reference: int | None = None) -> None:
        values = self._get(source) if reference is None else self._get(source) - self._get(reference)
        if count_block(self._bits) == BLOCK:
            self._write_block(values.convert(FLOAT32))
        else:
            self._wide_block = self._keep(values.convert(FLOAT32))

    def _add_decoded_(self, target: int) -> None:
        total = [self._get(target)]
        with repeat(self._builder, INT64(0), self._messages, total) as message:
            decoded, _ = self._read(message)
            total[0] += decoded.convert(self._element) * self._factor
        self._set(target, total[0])

    def _add_differences_(self, target: int) -> None:
        total = [self._get(target)]
        minuend, scale = self._read(INT64(0))
        with repeat(self._builder, INT64(1), self._messages, total) as message:
            subtrahend, other_scale = self._read(message)
            if self._bits == 16:
                difference = minuend - subtrahend
                difference = difference.fill(0).where(abs(difference) <= (scale + other_scale) * 2, difference)
                total[0] += difference.convert(self._element) * self._factor
            else:
                total[0] += minuend.convert(self._element) * self._factor
                total[0] -= subtrahend.convert(self._element) * self._factor
        self._set(target, total[0])

    def _get(self, vector: int) -> Lanes:
        """Return this part's numbers of a vector, which are loaded at their first use. A temporary begins as zeros."""
        if vector in self._values:
            return self._values[vector]
        if vector in self._kept:
            address = self._locate_on_stack(self._kept[vector])
        elif vector >= 0:
            address = self._locate_vector(vector)
            prefetch(self._builder, address, BLOCK * self._itemsize)
        else:
            return self._zeros
        self._values[vector] = Lanes.load(self._builder, address, self._element, BLOCK)
        return self._values[vector]

    def _set(self, vector: int, values: Lanes) -> None:
        self._values[vector] = values
        if vector >= 0:
            self._written.add(vector)

    def _store_values(self, needed_later: set[int]) -> None:
        """End a stage: leave on the stack the vectors that later stages use, and write the others if they changed."""
        for vector, values in sorted(self._values.items()):
            if vector in needed_later:
                self._kept[vector] = self._keep(values)
            elif vector in self._written:
                values.store(self._locate_vector(vector))
        self._values.clear()

    def _keep(self, values: Lanes) -> Any:
        """Store this part's numbers in a new array on the stack, which has room for all parts; return the array."""
        with self._builder.goto_entry_block():
            array = self._builder.alloca(values.value.type, self._length // BLOCK)
        values.store(self._locate_on_stack(array))
        return array

    def _write_wide_block(self) -> None:
        self._part = INT64(0)
        self._write_block(Lanes.load(self._builder, self._locate_on_stack(self._wide_block), FLOAT32, WIDE_BLOCK))
        self._wide_block = None

    def _write_block(self, values: Lanes) -> None:
        """Encode the block that begins with this part."""
        present = Lanes(self._builder, self._builder.bitcast(self._count_present(), ir.VectorType(INT64, 1)))
        count = present.convert(FLOAT32).minimum(len(values))
        write_block(values, self._load_mask(len(values)), count, self._bits, self._locate_codes(self._message))

    def _read(self, message: Any) -> tuple[Lanes, Lanes]:
        """Return this part's numbers of the operation's `message`-th message, and their scale."""
        place = self._builder.add(self._message, self._builder.mul(message, INT64(2)))
        return read_part(self._builder, self._bits, self._locate_codes(place))

    def _count_present(self) -> Any:
        """Return how many numbers of the turn exist from this part on; negative if the vectors end before it."""
        return self._builder.sub(self._count, self._builder.mul(self._part, INT64(BLOCK)))

    def _load_mask(self, length: int) -> Lanes:
        """Return a mask of int32 for `length` lanes from this part on: all ones before the vectors' end, then zeros."""
        builder = self._builder
        index = builder.sub(INT64(WIDE_BLOCK), self._count_present())
        address = builder.add(builder.ptrtoint(self._masks, INT64), builder.mul(index, INT64(4)))
        return Lanes.load(builder, address, INT32, length)

    def _locate_on_stack(self, array: Any) -> Any:
        return self._builder.ptrtoint(self._builder.gep(array, [self._part]), INT64)

    def _locate_vector(self, vector: int) -> Any:
        return self._locate(INT64(vector), BLOCK, BLOCK * self._itemsize)

    def _locate_codes(self, place: Any) -> BlockAddresses:
        codes = self._locate(self._builder.add(place, INT64(1)), BLOCK, BLOCK * self._bits // 8)
        return BlockAddresses(self._locate(place, count_block(self._bits), 2), codes)

    def _locate(self, place: Any, numbers: int, nbytes: int) -> Any:
        """Return this part's address in the memory at `addresses[place]`, which has `nbytes` for so many numbers."""
        builder = self._builder
        start = builder.load(builder.gep(builder.inttoptr(self._addresses, INT64.as_pointer()), [place]), align=1)
        index = self._turn
        if numbers < self._length:
            index = builder.add(builder.mul(index, INT64(self._length // numbers)), self._part)
        return builder.add(start, builder.mul(index, INT64(nbytes)))

    def _read_arguments(self, operation: int, vectors: int) -> tuple[Lanes, Any, Any]:
        """Return an operation's factor, the place of its first message's address, and the number of its messages."""
        builder = self._builder
        numbers = Lanes.load(builder, builder.add(self._arguments, INT64(24 * operation)), FLOAT64, 3)
        place, count = (builder.fptosi(builder.extract_element(numbers.value, INT32(i)), INT64) for i in (1, 2))
        return numbers.pick([0]).convert(self._element), builder.add(place, INT64(vectors)), count

    def _repeat_for_parts(self) -> AbstractContextManager[Any]:
        parts = self._length // BLOCK
        return repeat(self._builder, INT64(0), INT64(parts), self._squares) if parts > 1 else nullcontext(INT64(0))
