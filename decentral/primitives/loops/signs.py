"""Loops that pack signs and apply them."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit
from decentral.primitives.loops.chunks import (
    CHUNK,
    NUMBER_TYPES,
    are_flat,
    count_nonfinite,
    load_difference,
    pack_chunk,
    to_array,
    to_count,
    to_optional_array,
    unpack_chunk,
)


def pack_signs_(out: Tensor, values: Tensor) -> Any:
    if not (are_flat(values) and out.is_contiguous()):
        return NotImplemented
    _pack(out.numpy(), to_array(values))
    torch.autograd.graph.increment_version(out)
    return None


def add_signed_(target: Tensor, weight: float | None, signs: Tensor, row: Tensor) -> Any:
    if not (are_flat(target) and are_flat(row) and signs.is_contiguous()):
        return NotImplemented
    factor = NUMBER_TYPES[target.dtype](1 if weight is None else weight)
    _add(to_array(target), factor, weight is not None, signs.numpy(), to_array(row))
    torch.autograd.graph.increment_version(target)
    return None


def sum_signed_(row: Tensor, signs: Tensor, values: Tensor, reference: Tensor | None = None) -> Any:
    if not (are_flat(row, values, reference) and signs.is_contiguous()):
        return NotImplemented
    nonfinite = _sum(to_array(row), signs.numpy(), to_array(values), to_optional_array(reference, values))
    torch.autograd.graph.increment_version(row)
    return to_count(nonfinite)


@jit
def _pack(out: Any, values: Any) -> None:
    bits = np.empty(CHUNK, np.uint8)
    for start in range(0, values.size, CHUNK):
        size = min(CHUNK, values.size - start)
        for i in range(size):
            bits[i] = np.signbit(values[np.uintp(start + i)])
        pack_chunk(out, start, bits, size, 1)


@jit
def _add(target: Any, weight: Any, is_added: Any, signs: Any, row: Any) -> None:
    bits = np.empty(CHUNK, np.uint8)
    for first in range(0, target.size, row.size):
        for start in range(0, min(row.size, target.size - first), CHUNK):
            size = min(CHUNK, row.size - start, target.size - first - start)
            unpack_chunk(bits, signs[first // row.size], start, size, 1)
            for i in range(size):
                place = np.uintp(first + start + i)
                term = weight * row[np.uintp(start + i)]
                term = -term if bits[i] else term
                target[place] = target[place] + term if is_added else term


@jit
def _sum(row: Any, signs: Any, x: Any, reference: Any) -> Any:
    u = np.empty(CHUNK, x.dtype)
    bits = np.empty(CHUNK, np.uint8)
    for i in range(row.size):
        row[i] = 0
    for first in range(0, x.size, row.size):
        for start in range(0, min(row.size, x.size - first), CHUNK):
            size = min(CHUNK, row.size - start, x.size - first - start)
            unpack_chunk(bits, signs[first // row.size], start, size, 1)
            load_difference(u, x, reference, first + start, size)
            for i in range(size):
                row[np.uintp(start + i)] += -u[i] if bits[i] else u[i]
    return count_nonfinite(x, reference, 0, x.size) if count_nonfinite(row, row[:0], 0, row.size) else 0
