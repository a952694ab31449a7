"""Integers, addresses and loops for the compilers of kernels. As in `lanes.py`, an expression emits an instruction."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any

from llvmlite import ir

from decentral.compression.fusion.lanes import FLOAT32, INT8, INT32, INT64, Lanes

CACHE_LINE = 64
PREFETCH_BYTES = 1536
"""How far ahead a vector is loaded into the cache."""


@dataclass(frozen=True)
class Word:
    """A signed integer or an address of 64 bits in the LLVM function that `builder` is writing."""

    builder: Any
    value: Any

    def __add__(self, other: "Word | int") -> "Word":
        return self._apply(self.builder.add, other)

    def __sub__(self, other: "Word | int") -> "Word":
        return self._apply(self.builder.sub, other)

    def __mul__(self, other: "Word | int") -> "Word":
        return self._apply(self.builder.mul, other)

    def __floordiv__(self, other: "Word | int") -> "Word":
        return self._apply(self.builder.udiv, other)

    def __and__(self, other: "Word | int") -> "Word":
        return self._apply(self.builder.and_, other)

    def __lt__(self, other: "Word | int") -> Any:
        return self.builder.icmp_signed("<", self.value, _unwrap(other))

    def minimum(self, other: "Word | int") -> "Word":
        """Return the smaller of two integers."""
        return Word(self.builder, self.builder.select(self < other, self.value, _unwrap(other)))

    def maximum(self, other: "Word | int") -> "Word":
        """Return the larger of two integers."""
        return Word(self.builder, self.builder.select(self < other, _unwrap(other), self.value))

    def to_lanes(self, element: Any) -> Lanes:
        """Return the integer as a vector of one lane of a type."""
        return Lanes(self.builder, self.builder.bitcast(self.value, ir.VectorType(INT64, 1))).convert(element)

    def load(self, element: Any, count: int = 1) -> Lanes:
        """Read `count` numbers of a type from this address."""
        return Lanes.load(self.builder, self.value, element, count)

    def load_words(self, count: int) -> list["Word"]:
        """Read `count` integers of 64 bits from this address."""
        pointers = (self.builder.inttoptr((self + 8 * index).value, INT64.as_pointer()) for index in range(count))
        return [Word(self.builder, self.builder.load(pointer)) for pointer in pointers]

    def store(self, lanes: Lanes) -> None:
        """Write a vector to this address."""
        lanes.store(self.value)

    def loop_to(
        self, stop: "Word", step: int = 1, carried: list[Lanes] | None = None
    ) -> AbstractContextManager["Word"]:
        """Emit a loop from this integer to `stop`; see `repeat`."""
        return self._wrap_counter(repeat(self.builder, self.value, stop.value, carried or [], step))

    @contextmanager
    def _wrap_counter(self, loop: AbstractContextManager[Any]) -> Iterator["Word"]:
        with loop as counter:
            yield Word(self.builder, counter)

    def _apply(self, operation: Callable[[Any, Any], Any], other: "Word | int") -> "Word":
        return Word(self.builder, operation(self.value, _unwrap(other)))


def _unwrap(operand: Word | int) -> Any:
    return operand.value if isinstance(operand, Word) else INT64(operand)


def begin_function(name: str, arguments: int) -> tuple[ir.Module, Word, list[Word]]:
    """Begin a function of integers without a result; return its module, the integer 0 in it, and its arguments."""
    module = ir.Module()
    function = ir.Function(module, ir.FunctionType(ir.VoidType(), [INT64] * arguments), name)
    builder = ir.IRBuilder(function.append_basic_block())
    return module, Word(builder, INT64(0)), [Word(builder, argument) for argument in function.args]


def allocate(builder: Any, nbytes: int) -> Word:
    """Return the address of new memory on the stack, which lasts until the function returns."""
    with builder.goto_entry_block():
        array = builder.alloca(ir.ArrayType(INT8, nbytes))
        array.align = CACHE_LINE
    return Word(builder, builder.ptrtoint(array, INT64))


def prefetch(builder: Any, address: Any, nbytes: int) -> None:
    """Begin to load what a later turn of a loop reads, if a turn is too long for the processor to look ahead."""
    pointer = INT8.as_pointer()
    signature = ir.FunctionType(ir.VoidType(), [pointer, INT32, INT32, INT32])
    intrinsic = builder.module.declare_intrinsic("llvm.prefetch", [pointer], signature)
    for offset in range(0, nbytes, CACHE_LINE):
        line = builder.inttoptr(builder.add(address, INT64(PREFETCH_BYTES + offset)), pointer)
        builder.call(intrinsic, [line, INT32(0), INT32(3), INT32(1)])  # to read, into all caches, as data


@contextmanager
def repeat(builder: Any, first: Any, stop: Any, carried: list[Lanes], step: int = 1) -> Iterator[Any]:
    """Emit a loop from `first` to `stop`, whose body is what the context emits; yield its counter.

    Args:
        carried: the loop's variables. The body reads and replaces its items, which afterwards have the last values.
    """
    before = builder.block
    head, body, after = (builder.append_basic_block() for _ in range(3))
    builder.branch(head)
    builder.position_at_end(head)
    initial = [first, *(lanes.value for lanes in carried)]
    counter, *variables = (builder.phi(value.type) for value in initial)
    builder.cbranch(builder.icmp_signed("<", counter, stop), body, after)
    builder.position_at_end(body)
    carried[:] = [Lanes(builder, variable) for variable in variables]
    yield counter
    following = [builder.add(counter, INT64(step)), *(lanes.value for lanes in carried)]
    for variable, at_first, later in zip([counter, *variables], initial, following, strict=True):
        variable.add_incoming(at_first, before)
        variable.add_incoming(later, builder.block)
    builder.branch(head)
    builder.position_at_end(after)
    carried[:] = [Lanes(builder, variable) for variable in variables]


def load_floats(address: Word, count: Word, length: int) -> Lanes:
    """Read `length` float32, of which only the first `count` need exist; the others are zeros."""
    builder = address.builder
    loads = []
    with builder.if_else(count < length, likely=False) as (if_short, otherwise):
        with if_short:
            loads.append((_load_masked(address, count, length), builder.block))
        with otherwise:
            loads.append((address.load(FLOAT32, length).value, builder.block))
    values = builder.phi(ir.VectorType(FLOAT32, length))
    for value, block in loads:
        values.add_incoming(value, block)
    return Lanes(builder, values)


def _load_masked(address: Word, count: Word, length: int) -> Any:
    builder = address.builder
    mask = (Lanes.of_constants(builder, INT32, range(length)) < count.to_lanes(INT32)).value
    zeros = Lanes.of_constants(builder, FLOAT32, [0.0] * length).value
    arguments = [builder.inttoptr(address.value, zeros.type.as_pointer()), INT32(1), mask, zeros]
    name = f"llvm.masked.load.v{length}f32.p0"
    signature = ir.FunctionType(zeros.type, [argument.type for argument in arguments])
    return builder.call(builder.module.globals.get(name) or ir.Function(builder.module, signature, name), arguments)


def store_floats(address: Word, count: Word, values: Lanes) -> None:
    """Write a vector of float32, but at most its first `count` elements."""
    builder = address.builder
    spare = allocate(builder, 4 * len(values))
    is_short = count < len(values)
    values.store(builder.select(is_short, spare.value, address.value))
    with builder.if_then(is_short, likely=False), Word(builder, INT64(0)).loop_to(count * 4, 4) as offset:
        (address + offset).store((spare + offset).load(INT32))
