"""The compiled loops of `fused`, which imports them when they are worth the second that this takes."""

from typing import Any

import numba
import numpy as np
from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from decentral.compiled import jit

CHUNK = 1 << 10
"""Numbers processed at a time: a chunk fits into the core's own cache."""
STREAMED_BYTES = 1 << 24
"""A result of this size does not stay in the cache, so it is written past it, which saves reading its old content."""
_STREAMED_CHUNK = 1 << 7  # short, so that reading and writing overlap
_LINE_BYTES = 64


@intrinsic  # type: ignore[untyped-decorator]
def _pointer_at(typing_context: Any, address: Any, like: Any) -> Any:  # noqa: ARG001  numba's signature
    """Convert an address to a pointer to the dtype of `like`, so one compilation serves any number of vectors."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pointer = context.get_value_type(signature.return_type)
        return builder.inttoptr(arguments[0], pointer)

    return types.CPointer(like.dtype)(types.uintp, like), generate


@intrinsic  # type: ignore[untyped-decorator]
def _stream_line(typing_context: Any, to: Any, source: Any) -> Any:  # noqa: ARG001  numba's signature
    """Copy a cache line to an aligned address by non-temporal stores, which `_fence` must follow."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:  # noqa: ARG001
        line = ir.VectorType(ir.IntType(32), _LINE_BYTES // 4).as_pointer()
        target, origin = (builder.inttoptr(address, line) for address in arguments)
        store = builder.store(builder.load(origin, align=4), target, align=_LINE_BYTES)
        store.set_metadata("nontemporal", builder.module.add_metadata([ir.IntType(32)(1)]))

    return types.void(types.uintp, types.uintp), generate


@intrinsic  # type: ignore[untyped-decorator]
def _fence(typing_context: Any) -> Any:  # noqa: ARG001  numba's signature
    """Make all earlier stores visible to other cores before any later one."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:  # noqa: ARG001
        builder.fence("seq_cst")

    return types.void(), generate


@jit
def _stream_sum(out: Any, weights: Any, addresses: Any) -> Any:
    """Do the work of `sum_into` for two or three vectors, past the cache; return how many numbers are done."""
    staged = np.empty(_STREAMED_CHUNK, out.dtype)
    done = out.size - out.size % _STREAMED_CHUNK
    last = addresses.size - 1
    s = weights[0]
    v = weights[1]
    w = weights[2] if last == 2 else out.dtype.type(0)
    for offset in range(0, done * out.itemsize, staged.nbytes):
        a = _pointer_at(addresses[0] + np.uintp(offset), out)
        b = _pointer_at(addresses[1] + np.uintp(offset), out)
        c = _pointer_at(addresses[2 if last == 2 else 0] + np.uintp(offset), out)
        for i in range(staged.size):
            staged[i] = s * a[i] - (v * (a[i] - b[i]) + w * (a[i] - c[i]))
        for line in range(0, staged.nbytes, _LINE_BYTES):
            _stream_line(out.ctypes.data + np.uintp(offset + line), staged.ctypes.data + np.uintp(line))
    _fence()
    return done


@jit
def sum_into(out: Any, weights: Any, addresses: Any) -> None:
    count = addresses.size
    partial_sums = np.empty(CHUNK, out.dtype)
    staged = np.empty(CHUNK, out.dtype)
    is_in_place = out.ctypes.data in addresses
    s = weights[0]
    zero = out.dtype.type(0)
    is_large = out.nbytes >= STREAMED_BYTES and out.ctypes.data % _LINE_BYTES == 0
    done = _stream_sum(out, weights, addresses) if is_large and 2 <= count <= 3 and not is_in_place else 0
    for start in range(done, out.size, CHUNK):
        stop = min(start + CHUNK, out.size)
        # A loop that writes what it reads through another pointer is not vectorized.
        target = staged[: stop - start] if is_in_place else out[start:stop]
        total = partial_sums[: stop - start]
        a = numba.carray(_pointer_at(addresses[0], out), out.size)[start:stop]
        for k in range(1, max(2, count), 2):  # two vectors at a time; a missing one is `a`, whose term is 0
            b = numba.carray(_pointer_at(addresses[k if k < count else 0], out), out.size)[start:stop]
            c = numba.carray(_pointer_at(addresses[k + 1 if k + 1 < count else 0], out), out.size)[start:stop]
            v = weights[k] if k < count else zero
            w = weights[k + 1] if k + 1 < count else zero
            if count <= 3:
                for i in range(total.size):
                    target[i] = s * a[i] - (v * (a[i] - b[i]) + w * (a[i] - c[i]))
            elif k == 1:
                for i in range(total.size):
                    total[i] = v * (a[i] - b[i]) + w * (a[i] - c[i])
            elif k + 2 < count:
                for i in range(total.size):
                    total[i] = (total[i] + v * (a[i] - b[i])) + w * (a[i] - c[i])
            else:
                for i in range(total.size):
                    target[i] = s * a[i] - ((total[i] + v * (a[i] - b[i])) + w * (a[i] - c[i]))
        if is_in_place:
            final = out[start:stop]
            for i in range(final.size):
                final[i] = target[i]


@jit
def discard_rounding(out: Any, result: Any, before: Any, tolerance: Any) -> None:
    scratch = np.empty(CHUNK, out.dtype)
    for start in range(0, out.size, CHUNK):
        target = out[start : start + CHUNK]
        new = result[start : start + CHUNK]
        old = before[start : start + CHUNK]
        for i in range(target.size):
            scratch[i] = old[i] if abs(new[i] - old[i]) <= abs(old[i]) * tolerance else new[i]
        for i in range(target.size):
            target[i] = scratch[i]


@jit
def add_weighted_differences(total: Any, own: Any, weights: Any, addresses: Any) -> None:
    for start in range(0, total.size, CHUNK):
        stop = min(start + CHUNK, total.size)
        target = total[start:stop]
        mine = own[start:stop]
        for k in range(addresses.size):
            part = numba.carray(_pointer_at(addresses[k], own), own.size)[start:stop]
            weight = weights[k]
            for i in range(target.size):
                target[i] += weight * (part[i] - mine[i])


@intrinsic  # type: ignore[untyped-decorator]
def _view_as_float32(typing_context: Any, bits: Any) -> Any:  # noqa: ARG001  numba's signature
    """Return the float32 that has these 32 bits."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:  # noqa: ARG001
        return builder.bitcast(arguments[0], context.get_value_type(types.float32))

    return types.float32(types.uint32), generate


@jit
def _widen_bfloat16(pattern: Any) -> Any:
    return _view_as_float32(np.uint32(np.uint32(pattern) << np.uint32(16)))


@jit
def _widen_float16(pattern: Any) -> Any:
    """Shift exponent and significand, then multiply by the difference of the biases; infinity and NaN stay such."""
    magnitude = np.uint32(np.uint32(pattern & np.uint16(0x7FFF)) << np.uint32(13))
    sign = np.uint32(np.uint32(pattern & np.uint16(0x8000)) << np.uint32(16))
    magnitude = np.uint32(magnitude | np.uint32(0x7F800000)) if magnitude >= np.uint32(0x0F800000) else magnitude
    return _view_as_float32(np.uint32(magnitude | sign)) * np.float32(2.0**112)


@jit
def add_16_bit_differences(x: Any, weights: Any, addresses: Any, own: Any, is_bfloat16: Any) -> None:
    number = x.dtype.type
    for start in range(0, x.size, CHUNK):
        target = x[start : start + CHUNK]
        mine = own[start : start + CHUNK]
        for k in range(addresses.size):
            part = numba.carray(_pointer_at(addresses[k], own), x.size)[start : start + CHUNK]
            weight = weights[k]
            if is_bfloat16:
                for i in range(target.size):
                    target[i] += weight * (number(_widen_bfloat16(part[i])) - number(_widen_bfloat16(mine[i])))
            else:
                for i in range(target.size):
                    target[i] += weight * (number(_widen_float16(part[i])) - number(_widen_float16(mine[i])))
