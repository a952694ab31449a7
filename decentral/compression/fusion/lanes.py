"""`Lanes` lets the compiler of kernels write arithmetic with Python's operators.

An expression such as `a + b` computes nothing. It emits an LLVM instruction on vectors, which becomes SIMD instructions
of the processor. A lane is one element of such a vector.

Nothing is fused or reordered unless it is written so. Therefore all machines compute the same bits, except in
`multiply_add`. No operation may need a call of the C library, which would take one lane at a time.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, TypeAlias

from llvmlite import ir

INT8, INT16, INT32, INT64 = (ir.IntType(bits) for bits in (8, 16, 32, 64))
FLOAT32, FLOAT64 = ir.FloatType(), ir.DoubleType()
Operand: TypeAlias = "Lanes | float"
_ROUNDING_TERM = 1.5 * 2**23


@dataclass(frozen=True)
class Lanes:
    """A vector value in the LLVM function that `builder` is writing.

    As the second operand, a Python number or a vector of one lane is broadcast to all lanes.
    Integers are compared and shifted as unsigned ones.
    """

    builder: Any
    value: Any

    @classmethod
    def load(cls, builder: Any, address: Any, element: Any, count: int = 1) -> "Lanes":
        """Read `count` numbers of the type `element` from an address, which is an int64."""
        pointer = builder.inttoptr(address, ir.VectorType(element, count).as_pointer())
        return cls(builder, builder.load(pointer, align=1))

    @classmethod
    def of_constants(cls, builder: Any, element: Any, numbers: Sequence[float]) -> "Lanes":
        """Return a vector of known numbers."""
        return cls(builder, ir.Constant(ir.VectorType(element, len(numbers)), list(numbers)))

    def store(self, address: Any) -> None:
        """Write the numbers to an address."""
        self.builder.store(self.value, self.builder.inttoptr(address, self.value.type.as_pointer()), align=1)

    def __len__(self) -> int:
        return int(self.value.type.count)

    @property
    def element(self) -> Any:
        """The type of a lane."""
        return self.value.type.element

    @property
    def is_integer(self) -> bool:
        """Whether the lanes are integers."""
        return isinstance(self.element, ir.IntType)

    def pick(self, lanes: Sequence[int]) -> "Lanes":
        """Return a vector of the lanes with the given indices, which may repeat."""
        order = _build_indices(*lanes)
        return Lanes(self.builder, self.builder.shuffle_vector(self.value, self.value, order))

    def split(self, length: int) -> list["Lanes"]:
        """Return consecutive vectors of `length` lanes."""
        return [self.pick(range(first, first + length)) for first in range(0, len(self), length)]

    def fold(self, join: Callable[["Lanes", "Lanes"], "Lanes"]) -> "Lanes":
        """Reduce the vector to one lane, by applying `join` to its two halves again and again."""
        return self if len(self) == 1 else join(*self.split(len(self) // 2)).fold(join)

    def convert(self, element: Any) -> "Lanes":
        """Return the same numbers in another type; between integers and floats they must fit int32."""
        if element == self.element:
            return self
        if self.is_integer != isinstance(element, ir.IntType):
            convert = self.builder.sitofp if self.is_integer else self.builder.fptosi
        elif self.is_integer:
            convert = self.builder.zext if element.width > self.element.width else self.builder.trunc
        else:
            convert = self.builder.fpext if element == FLOAT64 else self.builder.fptrunc
        return Lanes(self.builder, convert(self.value, ir.VectorType(element, len(self))))

    def view(self, element: Any, count: int | None = None) -> "Lanes":
        """Return the same bits as `count` numbers of another type; by default as many as now."""
        return Lanes(self.builder, self.builder.bitcast(self.value, ir.VectorType(element, count or len(self))))

    def __add__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.add if self.is_integer else self.builder.fadd, other)

    def __sub__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.sub if self.is_integer else self.builder.fsub, other)

    def __mul__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.mul if self.is_integer else self.builder.fmul, other)

    def __truediv__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.fdiv, other)

    def __and__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.and_, other)

    def __or__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.or_, other)

    def __xor__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.xor, other)

    def __lshift__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.shl, other)

    def __rshift__(self, other: Operand) -> "Lanes":
        return self._apply(self.builder.lshr, other)

    def __lt__(self, other: Operand) -> "Lanes":
        return self._compare("<", other)

    def __le__(self, other: Operand) -> "Lanes":
        return self._compare("<=", other)

    def __gt__(self, other: Operand) -> "Lanes":
        return self._compare(">", other)

    def __abs__(self) -> "Lanes":
        return self._call("fabs")

    def sqrt(self) -> "Lanes":
        """Return the square roots, correctly rounded."""
        return self._call("sqrt")

    def to_scalar(self) -> Any:
        """Return the first lane as an LLVM value, such as the condition of a branch."""
        return self.builder.extract_element(self.value, INT32(0))

    def round(self) -> "Lanes":
        """Round float32 of a magnitude up to 2^22 to the nearest whole number, ties to even."""
        assert self.element == FLOAT32
        # The sum has no bits for a fraction. `llvm.rint` would call `rintf` on x86 without SSE4.1.
        return (self + _ROUNDING_TERM) - _ROUNDING_TERM

    def multiply_add(self, factor: Operand, term: Operand) -> "Lanes":
        """Return `self * factor + term`, rounded once; on a processor without FMA twice, as torch does there."""
        return self._call("fmuladd", factor, term)

    def where(self, condition: "Lanes", otherwise: Operand) -> "Lanes":
        """Return this vector's numbers where `condition` holds, and those of `otherwise` elsewhere."""
        chosen = self.builder.select(condition._spread(len(self)), self.value, self._match(otherwise))
        return Lanes(self.builder, chosen)

    def maximum(self, other: Operand) -> "Lanes":
        """Return the larger number of each lane."""
        return self.where(self > other, other)

    def minimum(self, other: Operand) -> "Lanes":
        """Return the smaller number of each lane."""
        return self.where(self < other, other)

    def fill(self, number: Operand) -> "Lanes":
        """Return a vector like this one, with a number in each lane."""
        return Lanes(self.builder, self._match(number))

    def _spread(self, count: int) -> Any:
        return self.value if len(self) == count else self.pick([0] * count).value

    def _match(self, other: Operand) -> Any:
        """Return an operand as an LLVM value with as many lanes as this vector."""
        if not isinstance(other, Lanes):
            other = Lanes.of_constants(self.builder, self.element, [other if self.is_integer else float(other)])
        return other._spread(len(self))

    def _apply(self, operation: Callable[[Any, Any], Any], other: Operand) -> "Lanes":
        return Lanes(self.builder, operation(self.value, self._match(other)))

    def _compare(self, relation: str, other: Operand) -> "Lanes":
        compare = self.builder.icmp_unsigned if self.is_integer else self.builder.fcmp_ordered
        return Lanes(self.builder, compare(relation, self.value, self._match(other)))

    def _call(self, intrinsic: str, *others: Operand) -> "Lanes":
        kind = self.value.type
        module = self.builder.module
        name = f"llvm.{intrinsic}.v{len(self)}{self.element.intrinsic_name}"
        signature = ir.FunctionType(kind, [kind] * (1 + len(others)))
        function = module.globals.get(name) or ir.Function(module, signature, name)
        return Lanes(self.builder, self.builder.call(function, [self.value, *map(self._match, others)]))


@cache  # kernels use the same few again and again, and building them takes longer than all their instructions
def _build_indices(*lanes: int) -> Any:
    return ir.Constant(ir.VectorType(INT32, len(lanes)), list(lanes))
