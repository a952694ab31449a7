"""Building blocks of compiled passes over flat vectors, which work on one chunk at a time, in the core's cache.

Each vector is read and written once, and an absent vector is an empty array. All machines compute the same bits, since
multiply-adds are not fused and sums are not reordered.

A number's key is the bits of its magnitude, as an unsigned integer; keys are ordered as magnitudes, with NaN last.
Indices with an offset are made unsigned, since a loop is not vectorized if one may be negative.
"""

from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from decentral.compiled import jit, subroutine
from decentral.interface.fused_loops import view_as_float

LANES = 64
"""Number of partial sums (lanes) of a sum. The order within and between lanes is fixed, for reproducible bits."""


@intrinsic  # type: ignore[untyped-decorator]
def _mask_signs(_typing: Any, values: Any, _start: Any) -> Any:
    """Collect 64 signs: bit j of the result is the sign bit of `values[start + j]`."""

    def generate(context: Any, builder: Any, _signature: Any, arguments: Any) -> Any:
        integers = ir.VectorType(ir.IntType(values.dtype.bitwidth), 64)
        bits = builder.bitcast(_load_block(context, builder, values, *arguments), integers)
        return builder.bitcast(builder.icmp_signed("<", bits, integers(None)), ir.IntType(64))

    return types.uint64(values, types.intp), generate


@intrinsic  # type: ignore[untyped-decorator]
def flip_32_signs(_typing: Any, values: Any, _start: Any, _word: Any) -> Any:
    """Flip the sign of `values[start + j]` if bit j of the word is set, for each j below 32."""

    def generate(context: Any, builder: Any, _signature: Any, arguments: Any) -> None:
        width = values.dtype.bitwidth
        integers = ir.VectorType(ir.IntType(width), 32)
        word = _repeat(builder, builder.zext(arguments[2], integers.element), 32)
        signs = builder.shl(builder.lshr(word, integers([*range(32)])), integers([width - 1] * 32))
        address = builder.bitcast(_locate(context, builder, values, *arguments[:2]), integers.as_pointer())
        builder.store(builder.xor(builder.load(address, align=1), signs), address, align=1)

    return types.void(values, types.intp, types.uint32), generate


@intrinsic  # type: ignore[untyped-decorator]
def mask_differences(_typing: Any, x: Any, _i: Any, y: Any, _k: Any, key_bits: Any, _threshold: Any) -> Any:
    """Compare 64 differences: bit j is set if the `key_bits` of `x[i + j] - y[k + j]` are at least the threshold."""

    def generate(context: Any, builder: Any, _signature: Any, arguments: Any) -> Any:
        first, second = (_load_block(context, builder, x, *arguments[at : at + 2]) for at in (0, 2))
        kept = _repeat(builder, arguments[4])
        least = _repeat(builder, arguments[5])
        keys = builder.and_(builder.bitcast(builder.fsub(first, second), kept.type), kept)
        return builder.bitcast(builder.icmp_unsigned(">=", keys, least), ir.IntType(64))

    return types.uint64(x, types.intp, y, types.intp, key_bits, key_bits), generate


@intrinsic  # type: ignore[untyped-decorator]
def prefetch_block(_typing: Any, array: Any, _start: Any) -> Any:
    """Begin to load `array[start : start + 64]` into the cache; it may lie past the end."""

    def generate(context: Any, builder: Any, _signature: Any, arguments: Any) -> None:
        pointer = ir.IntType(8).as_pointer()
        number = ir.IntType(32)
        kind = ir.FunctionType(ir.VoidType(), [pointer, number, number, number])
        prefetch = builder.module.declare_intrinsic("llvm.prefetch", [pointer], kind)
        first = builder.bitcast(_locate(context, builder, array, *arguments), pointer)
        for offset in range(0, 8 * array.dtype.bitwidth, 64):  # each cache line: to read, into all caches, as data
            builder.call(prefetch, [builder.gep(first, [number(offset)]), number(0), number(3), number(1)])

    return types.void(array, types.intp), generate


def _locate(context: Any, builder: Any, kind: Any, array: Any, index: Any) -> Any:
    return builder.gep(context.make_array(kind)(context, builder, array).data, [index])


def _load_block(context: Any, builder: Any, kind: Any, array: Any, start: Any) -> Any:
    """Emit the load of `array[start : start + 64]` as one vector."""
    vector = ir.VectorType(context.get_value_type(kind.dtype), 64)
    address = builder.bitcast(_locate(context, builder, kind, array, start), vector.as_pointer())
    return builder.load(address, align=kind.dtype.bitwidth // 8)


def _repeat(builder: Any, number: Any, count: int = 64) -> Any:
    """Emit a vector of `count` times a number."""
    undefined = ir.Constant(ir.VectorType(number.type, count), ir.Undefined)
    first = builder.insert_element(undefined, number, ir.IntType(32)(0))
    return builder.shuffle_vector(first, undefined, ir.Constant(ir.VectorType(ir.IntType(32), count), [0] * count))


@intrinsic  # type: ignore[untyped-decorator]
def trailing_zeros(typing_context: Any, word: Any) -> Any:  # noqa: ARG001  numba's signature
    """Count the trailing zero bits of a word that is not 0."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:  # noqa: ARG001
        return builder.cttz(arguments[0], ir.IntType(1)(1))

    return types.int64(types.uint64), generate


@subroutine
def load_difference(out: Any, x: Any, reference: Any, start: Any, limit: Any) -> Any:
    """Compute `out <- (x - reference)[start : start + out.size]`.

    Returns:
        How many of these numbers a message cannot hold, such as NaN: those with keys of `limit[0]` or more.
    """
    number = limit.dtype.type  # counting is fastest in integers as wide as the floats
    bound = view_as_float(limit[0])
    sendable = number(0)
    if reference.size:
        for i in range(out.size):
            place = np.uintp(start + i)
            out[i] = value = x[place] - reference[place]
            sendable = number(sendable + number(abs(value) < bound))
    else:
        for i in range(out.size):
            out[i] = value = x[np.uintp(start + i)]
            sendable = number(sendable + number(abs(value) < bound))
    return out.size - np.intp(sendable)


@subroutine
def add_to_target(target: Any, start: Any, weight: Any, values: Any) -> None:
    """Compute `target[start:] += weight * values`. Do nothing if the target is empty."""
    if target.size:
        for i in range(values.size):
            target[np.uintp(start + i)] += weight * values[i]


@jit
def update_target(target: Any, start: Any, weight: Any, values: Any, adding: Any) -> None:
    """Compute `target[start:] += weight * values` if `adding`, else `<- values`. Do nothing if the target is empty."""
    if target.size == 0:
        return
    if adding:
        for i in range(values.size):
            target[np.uintp(start + i)] += weight * values[i]
    else:
        for i in range(values.size):
            target[np.uintp(start + i)] = values[i]


@subroutine
def add_magnitudes(lanes: Any, values: Any) -> None:
    """Add |values| to `lanes: (LANES,)` float64, number i to lane i mod LANES."""
    whole = values.size - values.size % LANES
    for start in range(0, whole, LANES):
        for lane in range(LANES):
            lanes[lane] += abs(np.float64(values[np.uintp(start + lane)]))
    for lane in range(values.size - whole):
        lanes[lane] += abs(np.float64(values[np.uintp(whole + lane)]))


@subroutine
def add_squares(lanes: Any, values: Any) -> None:
    """Add values^2 to `lanes: (LANES,)` float64, number i to lane i mod LANES."""
    whole = values.size - values.size % LANES
    for start in range(0, whole, LANES):
        for lane in range(LANES):
            value = np.float64(values[np.uintp(start + lane)])
            lanes[lane] += value * value
    for lane in range(values.size - whole):
        value = np.float64(values[np.uintp(whole + lane)])
        lanes[lane] += value * value


@subroutine
def drain_lanes(lanes: Any) -> Any:
    """Return the sum of the lanes, and reset them to zero."""
    total = 0.0
    for lane in range(LANES):
        total += lanes[lane]
        lanes[lane] = 0.0
    return total


@subroutine
def pack_signs(words: Any, start: Any, values: Any, size: Any) -> None:
    """Pack the sign bits of the first `size` of `values: (CHUNK,)` into the words, and set the other values to zero.

    They become the bits from `start` on, which is a multiple of 64.
    """
    for i in range(size, values.size):
        values[np.uintp(i)] = 0
    for i in range(0, size, 64):
        words[(start + i) >> 6] = _mask_signs(values, i)


@subroutine
def apply_signs(words: Any, start: Any, values: Any, size: Any) -> None:
    """Give the signs that `pack_signs` packed to the first `size` of `values: (CHUNK,)`, which are magnitudes."""
    for i in range(0, size, 32):
        flip_32_signs(values, i, np.uint32(words[(start + i) >> 6] >> np.uint64(i & 32)))


def infinity_key(number: Any) -> np.ndarray[Any, Any]:
    """Return the key of infinity, `(1,)`, for `number`, a NumPy type."""
    return magnitude_key(number(np.inf))


def magnitude_key(number: Any) -> np.ndarray[Any, Any]:
    """Return the key of a number as an array, `(1,)`, whose dtype tells a pass the dtype of its keys."""
    magnitude: np.ndarray[Any, Any] = np.abs(np.array([number]))
    return magnitude.view(np.uint64 if magnitude.dtype == np.float64 else np.uint32)
