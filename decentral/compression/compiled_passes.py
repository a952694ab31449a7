"""Building blocks of compiled passes over flat vectors, which work on one chunk at a time, in the core's cache.

Each vector is read and written once, and an absent vector is an empty array. All machines compute the same bits, since
multiply-adds are not fused and sums are not reordered.
"""

from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from decentral.compiled import jit

LANES = 64
"""Number of partial sums (lanes) of a sum. The order within and between lanes is fixed, for reproducible bits."""


@intrinsic  # type: ignore[untyped-decorator]
def mask_at_least(typing_context: Any, keys: Any, start: Any, threshold: Any) -> Any:  # noqa: ARG001  numba's signature
    """Compare 64 unsigned numbers: bit j of the result is set if `keys[start + j] >= threshold`."""

    def generate(context: Any, builder: Any, _signature: Any, arguments: Any) -> Any:
        loaded = _load_block(context, builder, keys, *arguments[:2])
        return builder.bitcast(builder.icmp_unsigned(">=", loaded, _repeat(builder, arguments[2])), ir.IntType(64))

    return types.uint64(keys, types.intp, keys.dtype), generate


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


def _repeat(builder: Any, number: Any) -> Any:
    """Emit a vector of 64 times a number."""
    undefined = ir.Constant(ir.VectorType(number.type, 64), ir.Undefined)
    first = builder.insert_element(undefined, number, ir.IntType(32)(0))
    return builder.shuffle_vector(first, undefined, ir.Constant(ir.VectorType(ir.IntType(32), 64), [0] * 64))


@intrinsic  # type: ignore[untyped-decorator]
def trailing_zeros(typing_context: Any, word: Any) -> Any:  # noqa: ARG001  numba's signature
    """Count the trailing zero bits of a word that is not 0."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:  # noqa: ARG001
        return builder.cttz(arguments[0], ir.IntType(1)(1))

    return types.int64(types.uint64), generate


@jit
def load_difference(out: Any, x: Any, reference: Any, start: Any) -> None:
    """Compute `out <- (x - reference)[start : start + out.size]`."""
    a = x[start : start + out.size]
    if reference.size:
        b = reference[start : start + out.size]
        for i in range(out.size):
            out[i] = a[i] - b[i]
    else:
        for i in range(out.size):
            out[i] = a[i]


@jit
def update_target(target: Any, start: Any, weight: Any, values: Any, adding: Any) -> None:
    """Compute `target[start:] += weight * values` if `adding`, else `<- values`. Do nothing if the target is empty."""
    if target.size == 0:
        return
    part = target[start : start + values.size]
    if adding:
        for i in range(values.size):
            part[i] += weight * values[i]
    else:
        for i in range(values.size):
            part[i] = values[i]


@jit
def largest_key(values: Any, like: Any) -> Any:
    """Return the largest key: the bits of |value| as an unsigned integer of the dtype of `like`, ordered as |value|."""
    number = like.dtype.type
    bits = values.view(like.dtype)
    magnitude = number(~number(0) >> number(1))
    top = number(0)
    for i in range(bits.size):
        top = max(top, number(bits[i] & magnitude))
    return top


@jit
def count_unsendable(values: Any, limit: Any) -> Any:
    """Count the values that a message cannot hold, such as NaN: those with keys of `limit[0]` or more."""
    count = 0
    if largest_key(values, limit) >= limit[0]:
        number = limit.dtype.type
        bits = values.view(limit.dtype)
        for i in range(bits.size):
            count += number(bits[i] & (~number(0) >> number(1))) >= limit[0]
    return count


@jit
def add_magnitudes(lanes: Any, values: Any) -> None:
    """Add |values| to `lanes: (LANES,)` float64, number i to lane i mod LANES."""
    whole = values.size - values.size % LANES
    for start in range(0, whole, LANES):
        for lane in range(LANES):
            lanes[lane] += abs(np.float64(values[start + lane]))
    for i in range(whole, values.size):
        lanes[i - whole] += abs(np.float64(values[i]))


@jit
def add_squares(lanes: Any, values: Any) -> None:
    """Add values^2 to `lanes: (LANES,)` float64, number i to lane i mod LANES."""
    whole = values.size - values.size % LANES
    for start in range(0, whole, LANES):
        for lane in range(LANES):
            value = np.float64(values[start + lane])
            lanes[lane] += value * value
    for i in range(whole, values.size):
        value = np.float64(values[i])
        lanes[i - whole] += value * value


@jit
def drain_lanes(lanes: Any) -> Any:
    """Return the sum of the lanes, and reset them to zero."""
    total = 0.0
    for lane in range(LANES):
        total += lanes[lane]
        lanes[lane] = 0.0
    return total


@jit
def pack_signs(words: Any, values: Any, size: Any, like: Any) -> None:
    """Pack the sign bits of the first `size` values, 64 to a word, and set the rest of `values: (CHUNK,)` to zero."""
    for i in range(size, values.size):
        values[i] = 0
    number = like.dtype.type
    bits = values.view(like.dtype)
    top = number(number(1) << number(8 * like.itemsize - 1))
    for i in range(words.size):
        words[i] = mask_at_least(bits, 64 * i, top)


@jit
def apply_signs(values: Any, words: Any, like: Any) -> None:
    """Set the sign of each value from the bits of the words; `like` has the unsigned dtype of the values' width."""
    number = like.dtype.type
    bits = values.view(like.dtype)
    halves = words.view(np.uint32)
    width = number(8 * like.itemsize - 1)
    magnitude = number(~number(0) >> number(1))
    for h in range((values.size + 31) // 32):
        word = number(halves[h])
        part = bits[32 * h : min(32 * h + 32, values.size)]
        for i in range(part.size):
            part[i] = number(part[i] & magnitude) | number(number(word >> number(i)) << width)


def infinity_key(number: Any) -> np.ndarray[Any, Any]:
    """Return the key of infinity, `(1,)`, for `number`, a NumPy type."""
    return magnitude_key(number(np.inf))


def magnitude_key(number: Any) -> np.ndarray[Any, Any]:
    """Return the key of a number as an array, `(1,)`, whose dtype tells a pass the dtype of its keys."""
    magnitude: np.ndarray[Any, Any] = np.abs(np.array([number]))
    return magnitude.view(np.uint64 if magnitude.dtype == np.float64 else np.uint32)
