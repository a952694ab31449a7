"""Compiles the operations of a `FusedPass` to one loop of machine code, by LLVM. Such a loop is called a kernel.

Each turn of the loop takes 64 or 256 numbers of every vector through all operations. These numbers stay in registers,
so each vector is read and written once at most. A kernel does not hold the GIL, so any thread may run it while the
training goes on.
"""

import ctypes
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import reduce
from operator import add
from threading import Lock, Thread, main_thread
from typing import Any, NamedTuple, TypeAlias

from llvmlite import ir

from decentral.compression.block_levels import WIDE_BLOCK, count_block
from decentral.compression.fusion.lanes import FLOAT32, FLOAT64, INT8, INT32, INT64, Lanes
from decentral.compression.fusion.level_codes import BlockAddresses, read_block, write_block
from decentral.compression.fusion.machine_code import load_function

_SIGNATURE = ctypes.CFUNCTYPE(ctypes.c_double, ctypes.c_char_p, ctypes.c_char_p, *[ctypes.c_int64] * 3)
_MASKS = [-1] * WIDE_BLOCK + [0] * WIDE_BLOCK  # ones and then zeros, of which a mask is a slice
_SUMS = 8  # lanes of the sum of squares
_CACHE_LINE = 64
_PREFETCH_BYTES = 1536  # how far ahead a vector is loaded into the cache
_kernels: dict[object, "Kernel"] = {}
_requested: set[object] = set()  # keys of the kernels that were left to a background thread
_compiling = Lock()


Operation: TypeAlias = tuple[str, tuple[int, ...], int]
"""The name of an operation, the places of its vectors (negative for temporaries), and the bits of its messages."""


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
        self._zeros = Lanes.of_constants(self._builder, self._element, [0.0] * length)
        masks = ir.Constant(ir.ArrayType(INT32, len(_MASKS)), _MASKS)
        self._masks = ir.GlobalVariable(function.module, masks.type, "masks")
        self._masks.initializer = masks
        self._masks.global_constant = True
        self._values: dict[int, Lanes] = {}  # by vector, as far as they are loaded or computed
        self._written: set[int] = set()

    def write(self, operations: tuple[Operation, ...]) -> None:
        """Emit the loop."""
        builder = self._builder
        vectors = 1 + max(place for _, places, _ in operations for place in (-1, *places))
        arguments = [self._read_arguments(index, vectors) for index in range(len(operations))]
        self._squares = [Lanes.of_constants(builder, FLOAT32, [0.0] * _SUMS)]
        with self._repeat(self._first, self._stop, self._squares) as turn:
            self._turn = turn
            for (name, places, bits), (factor, message, messages) in zip(operations, arguments, strict=True):
                self._bits = bits
                self._factor = factor
                self._message = message
                self._messages = messages
                getattr(self, f"_{name}")(*places)
            for vector in sorted(self._written):
                self._values[vector].store(self._locate_vector(vector))
        builder.ret(builder.extract_element(self._squares[0].fold(add).convert(FLOAT64).value, INT32(0)))

    def _zero_(self, target: int) -> None:
        self._set(target, self._zeros)

    def _copy_(self, target: int, source: int) -> None:
        self._set(target, self._get(source))

    def _scale(self, target: int, source: int) -> None:
        self._set(target, self._get(source) * self._factor)

    def _add_(self, target: int, source: int) -> None:
        self._set(target, self._get(source).multiply_add(self._factor, self._get(target)))

    def _measure_norm(self, source: int) -> None:
        values = (self._get(source).convert(FLOAT32).view(INT32) & self._load_mask(0, self._length)).view(FLOAT32)
        self._squares[0] += reduce(add, (values * values).split(_SUMS))

    def _encode(self, source: int, reference: int | None = None) -> None:
        values = self._get(source) if reference is None else self._get(source) - self._get(reference)
        length = count_block(self._bits)
        present = Lanes(self._builder, self._builder.bitcast(self._count, ir.VectorType(INT64, 1))).convert(FLOAT32)
        for index, block in enumerate(values.convert(FLOAT32).split(length)):
            mask = self._load_mask(index * length, length)
            count = (present - index * length).minimum(length)
            write_block(block, mask, count, self._bits, self._locate_block(self._message, index))

    def _add_decoded_(self, target: int) -> None:
        total = self._get(target).split(count_block(self._bits))
        with self._repeat(INT64(0), self._messages, total) as message:
            for index in range(len(total)):
                decoded, _ = self._read(message, index)
                total[index] += decoded.convert(self._element) * self._factor
        self._set(target, self._join(total))

    def _add_differences_(self, target: int) -> None:
        total = self._get(target).split(count_block(self._bits))
        minuends = [self._read(INT64(0), index) for index in range(len(total))]
        with self._repeat(INT64(1), self._messages, total) as message:
            for index, (minuend, scale) in enumerate(minuends):
                subtrahend, other_scale = self._read(message, index)
                if self._bits == 16:
                    difference = minuend - subtrahend
                    difference = difference.fill(0).where(abs(difference) <= (scale + other_scale) * 2, difference)
                    total[index] += difference.convert(self._element) * self._factor
                else:
                    total[index] += minuend.convert(self._element) * self._factor
                    total[index] -= subtrahend.convert(self._element) * self._factor
        self._set(target, self._join(total))

    def _get(self, vector: int) -> Lanes:
        """Return this turn's numbers of a vector, which are loaded at their first use. A temporary begins as zeros."""
        if vector >= 0 and vector not in self._values:
            address = self._locate_vector(vector)
            self._values[vector] = Lanes.load(self._builder, address, self._element, self._length)
            self._prefetch(address)
        return self._values.get(vector, self._zeros)

    def _set(self, vector: int, values: Lanes) -> None:
        self._values[vector] = values
        if vector >= 0:
            self._written.add(vector)

    def _read(self, message: Any, block: int) -> tuple[Lanes, Lanes]:
        """Return the numbers and the scale of a block of the operation's `message`-th message."""
        place = self._builder.add(self._message, self._builder.mul(message, INT64(2)))
        return read_block(self._builder, self._bits, self._locate_block(place, block))

    def _prefetch(self, address: Any) -> None:
        """Begin to load what a later turn reads of a vector: a turn is too long for the processor to look ahead."""
        builder = self._builder
        pointer = INT8.as_pointer()
        signature = ir.FunctionType(ir.VoidType(), [pointer, INT32, INT32, INT32])
        prefetch = builder.module.declare_intrinsic("llvm.prefetch", [pointer], signature)
        for offset in range(0, self._length * self._itemsize, _CACHE_LINE):
            line = builder.inttoptr(builder.add(address, INT64(_PREFETCH_BYTES + offset)), pointer)
            builder.call(prefetch, [line, INT32(0), INT32(3), INT32(1)])  # to read, into all caches, as data

    def _load_mask(self, first: int, length: int) -> Lanes:
        """Return a mask of int32 for `length` lanes from `first` on: all ones before the vectors' end, then zeros."""
        builder = self._builder
        index = builder.sub(INT64(WIDE_BLOCK + first), self._count)
        address = builder.add(builder.ptrtoint(self._masks, INT64), builder.mul(index, INT64(4)))
        return Lanes.load(builder, address, INT32, length)

    def _locate_vector(self, vector: int) -> Any:
        return self._locate(INT64(vector), self._length * self._itemsize, 0)

    def _locate_block(self, place: Any, block: int) -> BlockAddresses:
        length = count_block(self._bits)
        blocks = self._length // length
        nbytes = length * self._bits // 8
        codes = self._locate(self._builder.add(place, INT64(1)), blocks * nbytes, block * nbytes)
        return BlockAddresses(self._locate(place, blocks * 2, block * 2), codes)

    def _locate(self, place: Any, turn_bytes: int, offset: int) -> Any:
        """Return `addresses[place] + turn * turn_bytes + offset`."""
        builder = self._builder
        start = builder.load(builder.gep(builder.inttoptr(self._addresses, INT64.as_pointer()), [place]), align=1)
        return builder.add(start, builder.add(builder.mul(self._turn, INT64(turn_bytes)), INT64(offset)))

    def _read_arguments(self, operation: int, vectors: int) -> tuple[Lanes, Any, Any]:
        """Return an operation's factor, the place of its first message's address, and the number of its messages."""
        builder = self._builder
        numbers = Lanes.load(builder, builder.add(self._arguments, INT64(24 * operation)), FLOAT64, 3)
        place, count = (builder.fptosi(builder.extract_element(numbers.value, INT32(i)), INT64) for i in (1, 2))
        return numbers.pick([0]).convert(self._element), builder.add(place, INT64(vectors)), count

    def _join(self, blocks: list[Lanes]) -> Lanes:
        """Concatenate blocks, whose number is a power of two."""
        if len(blocks) == 1:
            return blocks[0]
        half = len(blocks) // 2
        low = self._join(blocks[:half])
        high = self._join(blocks[half:])
        order = Lanes.of_constants(self._builder, INT32, range(2 * len(low)))
        return Lanes(self._builder, self._builder.shuffle_vector(low.value, high.value, order.value))

    @contextmanager
    def _repeat(self, first: Any, stop: Any, carried: list[Lanes]) -> Iterator[Any]:
        """Emit a loop from `first` to `stop`, whose body is what the context emits; yield its counter.

        The body runs at least once. `carried` has the loop's variables: the body reads and replaces its items.
        """
        builder = self._builder
        before = builder.block
        body = builder.append_basic_block()
        builder.branch(body)
        builder.position_at_end(body)
        initial = [first, *(lanes.value for lanes in carried)]
        variables = [builder.phi(value.type) for value in initial]
        carried[:] = [Lanes(builder, variable) for variable in variables[1:]]
        yield variables[0]
        following = [builder.add(variables[0], INT64(1)), *(lanes.value for lanes in carried)]
        for variable, at_first, later in zip(variables, initial, following, strict=True):
            variable.add_incoming(at_first, before)
            variable.add_incoming(later, builder.block)
        after = builder.append_basic_block()
        builder.cbranch(builder.icmp_signed("<", following[0], stop), body, after)
        builder.position_at_end(after)
