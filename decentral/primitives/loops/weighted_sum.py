"""Loops of the weighted sums. Vectors are given by their addresses, so that one compilation serves any number."""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.primitives.loops.chunks import CHUNK, NUMBER_TYPES, are_flat, to_array
from decentral.primitives.loops.floats import from_bfloat16
from decentral.primitives.loops.tiles import view_address
from decentral.primitives.weighted_sum import sum_weights


def sum_into(out: Tensor, weights: Sequence[float], vectors: Sequence[Tensor]) -> Any:
    if not are_flat(out, *vectors):
        return NotImplemented
    _sum_addressed(to_array(out), _round_weights(out.dtype, *weights), _list_addresses(vectors))
    torch.autograd.graph.increment_version(out)  # torch did not see the write, and others detect writes by the version
    return None


def prepare_sum(out: Tensor, weights: Sequence[float]) -> Callable[[Any], None]:
    """Return `sum_into` of the vectors at some addresses, `(k,)` uintp, with less overhead. `out` must be flat."""
    flat = to_array(out)
    numbers = _round_weights(out.dtype, *weights)

    def compute(addresses: Any) -> None:
        _sum_addressed(flat, numbers, addresses)
        torch.autograd.graph.increment_version(out)

    return compute


def sum_into_rows(out: Tensor, weights: Tensor, terms: Tensor, stack: Tensor) -> Any:
    if not are_flat(out, weights):
        return NotImplemented
    addresses = stack.data_ptr() + terms.numpy() * (stack.stride(0) * stack.itemsize)
    _sum_rows(out.numpy(), weights.numpy(), addresses.astype(np.uintp))
    torch.autograd.graph.increment_version(out)
    return None


def add_weighted_(
    total: Tensor,
    weights: Sequence[float],
    vectors: Sequence[Tensor],
    own: Tensor | None = None,
    dtype: torch.dtype | None = None,
) -> Any:
    number = NUMBER_TYPES.get(dtype or total.dtype)
    if number is None or not vectors or not are_flat(total):
        return NotImplemented
    kind = vectors[0].dtype
    sources = vectors if own is None else [*vectors, own]
    if kind not in _STORED_AS or not all(v.dtype is kind and v.is_contiguous() for v in sources):
        return NotImplemented
    factors = np.array(weights, number)
    _add_weighted(to_array(total), factors, _list_addresses(sources), _STORED_AS[kind])
    torch.autograd.graph.increment_version(total)
    return None


def add_at_(total: Tensor, indices: Tensor, weight: float, values: Tensor) -> Any:
    if not (are_flat(total) and are_flat(values) and indices.is_contiguous()):
        return NotImplemented
    _add_at(to_array(total), indices.numpy(), NUMBER_TYPES[total.dtype](weight), to_array(values))
    torch.autograd.graph.increment_version(total)
    return None


def add_product_(total: Tensor, weight: float | None, p: Tensor, q: Tensor) -> Any:
    if not (are_flat(total) and are_flat(p, q)):
        return NotImplemented
    _add_product(to_array(total), NUMBER_TYPES[total.dtype](weight or 0), weight is not None, p.numpy(), q.numpy())
    torch.autograd.graph.increment_version(total)
    return None


def keep_close(out: Tensor, result: Tensor, before: Tensor, tolerance: float) -> Any:
    if not are_flat(out, result, before):
        return NotImplemented
    _keep_close(to_array(out), to_array(result), to_array(before), NUMBER_TYPES[out.dtype](tolerance))
    torch.autograd.graph.increment_version(out)
    return None


@lru_cache(maxsize=1 << 12)
def _round_weights(dtype: torch.dtype, *weights: float) -> Any:
    """Return the numbers that `_sum_addressed` multiplies by: the sum of the weights, and all weights but the first."""
    return np.array([sum_weights(weights), *weights[1:]], NUMBER_TYPES[dtype])


def _list_addresses(vectors: Sequence[Tensor]) -> Any:
    return _to_address_array(*[vector.data_ptr() for vector in vectors])


@lru_cache(maxsize=1 << 8)  # a run sums the same few frames again and again
def _to_address_array(*addresses: int) -> Any:
    return np.array(addresses, np.uintp)


@subroutine
def _view(address: Any, like: Any, start: Any, size: Any) -> Any:
    """Return `size` elements, from `start` on, of the vector at an address, which has the dtype of `like`."""
    return view_address(address + np.uintp(start * like.itemsize), size, like)


@jit
def _sum_addressed(out: Any, weights: Any, addresses: Any) -> None:
    """Compute `sum_into` of the vectors at `addresses: (k,)` uintp, with the result of `_round_weights`."""
    count = addresses.size
    total = np.empty(min(CHUNK, out.size), out.dtype)
    own = -1  # the first of the vectors that is `out`
    for k in range(count - 1, -1, -1):
        if addresses[k] == out.ctypes.data:
            own = k
    s = weights[0]
    zero = out.dtype.type(0)
    for start in range(0, out.size, CHUNK):
        size = min(CHUNK, out.size - start)
        final = _view(out.ctypes.data, out, start, size)
        a = _view(addresses[0], out, start, size)
        for k in range(1, max(2, count), 2):  # two vectors at a time; a missing one is `a`, whose term is 0
            b = _view(addresses[k if k < count else 0], out, start, size)
            c = _view(addresses[k + 1 if k + 1 < count else 0], out, start, size)
            v = weights[k] if k < count else zero
            w = weights[k + 1] if k + 1 < count else zero
            if count <= 3 and own < 0:  # a loop that writes what it reads by another name is not vectorized
                for i in range(size):
                    final[i] = s * a[i] - (v * (a[i] - b[i]) + w * (a[i] - c[i]))
            elif count <= 3 and own > 0:
                if own == 2:
                    c, v, w = b, w, v
                for i in range(size):
                    final[i] = s * a[i] - (v * (a[i] - final[i]) + w * (a[i] - c[i]))
            elif k == 1:
                for i in range(size):
                    total[i] = v * (a[i] - b[i]) + w * (a[i] - c[i])
            else:
                for i in range(size):
                    total[i] = (total[i] + v * (a[i] - b[i])) + w * (a[i] - c[i])
        if own == 0:
            for i in range(size):
                final[i] = s * final[i] - total[i]
        elif count > 3:
            for i in range(size):
                final[i] = s * a[i] - total[i]


@jit
def _sum_rows(out: Any, weights: Any, addresses: Any) -> None:
    for row in range(len(out)):
        _sum_addressed(out[row], weights[row], addresses[row])


_STORED_AS = {
    torch.float64: np.empty(0, np.float64),
    torch.float32: np.empty(0, np.float32),
    torch.bfloat16: np.empty(0, np.int16),
    torch.float16: np.empty(0, np.uint16),
}
"""By dtype, an array like those that `_widen` reads. numba has no floats of 16 bits, so two integer types stand in."""


@subroutine
def _widen(stored: Any, like: Any) -> Any:
    """Return the number that an element of such an array stands for."""
    if isinstance(stored, np.int16):
        return like.dtype.type(from_bfloat16(stored))
    if isinstance(stored, np.uint16):  # shift exponent and significand, and multiply by the difference of the biases
        magnitude = np.uint32((stored & np.uint16(0x7FFF)) << np.uint32(13))
        if magnitude >= np.uint32(0x0F800000):  # infinity and NaN stay such
            magnitude = np.uint32(magnitude | np.uint32(0x7F800000))
        sign = np.uint32((stored & np.uint16(0x8000)) << np.uint32(16))
        return like.dtype.type(np.uint32(magnitude | sign).view(np.float32) * np.float32(2.0**112))
    return like.dtype.type(stored)


@jit
def _add_weighted(total: Any, weights: Any, addresses: Any, like: Any) -> None:
    """If there is one more address than weights, it is that of `own`."""
    for start in range(0, total.size, CHUNK):
        size = min(CHUNK, total.size - start)
        target = _view(total.ctypes.data, total, start, size)
        own = _view(addresses[-1], like, start, size)
        for k in range(weights.size):
            part = _view(addresses[k], like, start, size)
            weight = weights[k]
            if addresses.size > weights.size:
                for i in range(size):
                    target[i] += weight * (_widen(part[i], weights) - _widen(own[i], weights))
            else:
                for i in range(size):
                    target[i] += weight * _widen(part[i], weights)


@jit
def _add_at(total: Any, indices: Any, weight: Any, values: Any) -> None:
    for i in range(indices.size):
        total[indices[i]] += weight * values[i]


@jit
def _add_product(total: Any, weight: Any, is_added: Any, p: Any, q: Any) -> None:
    rank, columns = q.shape
    row = np.empty(columns, q.dtype)
    for i in range(p.shape[1]):
        factor = p[0, i]
        for j in range(columns):
            row[j] = factor * q[0, j]
        for k in range(1, rank):
            factor = p[k, i]
            for j in range(columns):
                row[j] += factor * q[k, j]
        for j in range(columns):
            place = np.uintp(i * columns + j)
            total[place] = total[place] + weight * row[j] if is_added else row[j]


@jit
def _keep_close(out: Any, result: Any, before: Any, tolerance: Any) -> None:
    staged = np.empty(CHUNK, out.dtype)  # `out` may be one of the others
    for start in range(0, out.size, CHUNK):
        target = out[start : start + CHUNK]
        new = result[start : start + CHUNK]
        old = before[start : start + CHUNK]
        for i in range(target.size):
            staged[i] = old[i] if abs(new[i] - old[i]) <= abs(old[i]) * tolerance else new[i]
        for i in range(target.size):
            target[i] = staged[i]
