"""The norms of a bucket's gradients in main memory. Each row is read twice, the second time from the cache."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.primitives.loops.floats import from_bits, to_bits
from decentral.primitives.loops.loading import Loader
from decentral.primitives.norms import (
    LARGEST_NORM,
    LARGEST_WEIGHT,
    LEAST_DIVISOR,
    LEAST_WEIGHT,
    NORM_SHIFT,
    OUTLIER,
    PEAK_SHARE,
    WEIGHT_SHIFT,
)
from decentral.primitives.pieces import PieceTable, Slot

f32 = np.float32


def call_loop() -> None:
    """Make numba load the loop."""
    _measure(np.zeros((0, len(Slot._fields)), np.int64), np.zeros(0, f32), np.zeros(0, np.uint8))


LOADER = Loader(call_loop)


def measure_norms_(gradient: Tensor, norms: Tensor, table: PieceTable) -> None:
    if not (is_flat(gradient, table) and LOADER.is_ready(table.size, len(table.slots))):
        return NotImplemented  # type: ignore[no-any-return]
    return _measure(table.slot_fields, gradient.detach().numpy(), norms.numpy())


def is_flat(vector: Tensor, table: PieceTable) -> bool:
    """Return whether the loops can take a vector as the elements of a bucket."""
    return vector.dtype is torch.float32 and vector.is_contiguous() and len(vector) >= table.size


@jit
def _measure(slots: Any, gradient: Any, norms: Any) -> None:
    for slot in slots:
        start, rows, columns, first_code = slot[0], slot[1], slot[2], slot[3]
        codes = norms[first_code:]
        sums = np.zeros(columns, np.float64)
        largest = np.zeros(columns, np.int32)  # the bits of magnitudes, among which NaN is the largest
        peaks = np.zeros(columns, np.int32)
        total = _add_row(sums, largest, peaks, gradient, start, f32(0), start)  # the factor 0 adds only to the peaks
        for row in range(rows):
            codes[row] = _encode_norm(to_bits(total / columns) & 0x7FFFFFFF)
            inverse = f32(1) / max(_decode_norm(codes[row]), f32(LEAST_DIVISOR))  # exact, for a power of two
            following = start + min(row + 1, rows - 1) * columns
            total = _add_row(sums, largest, peaks, gradient, start + row * columns, inverse, following)
        for column in range(columns):
            mean = f32(sums[column] / rows)
            weight = max(mean, from_bits(largest[column]) / f32(OUTLIER)) if mean < np.inf else f32(1)
            weight_bits = min(max(to_bits(weight), LEAST_WEIGHT), LARGEST_WEIGHT)
            codes[rows + column] = _shift_upward(weight_bits - LEAST_WEIGHT, WEIGHT_SHIFT)
            codes[rows + columns + column] = _encode_norm(peaks[column])


@subroutine(forceinline=True)
def write_scales(scales: Any, codes: Any, at: Any, rows: Any, columns: Any, first: Any, count: Any) -> None:
    """Write the scales of `count` elements of a matrix from `first` on, whose codes begin `at` a byte."""
    row = np.intp(np.uintp(first) // np.uintp(columns))
    column = first - row * columns
    done = 0
    while done < count:
        length = min(columns - column, count - done)
        norm = _decode_norm(codes[at + row])
        for i in range(length):
            weight = from_bits((np.int32(codes[np.uintp(at + rows + column + i)]) << WEIGHT_SHIFT) + LEAST_WEIGHT)
            limit = _decode_norm(codes[np.uintp(at + rows + columns + column + i)]) * f32(PEAK_SHARE)
            scale = norm * weight
            scales[np.uintp(done + i)] = scale if scale < limit else limit
        done += length
        row += 1
        column = 0


@subroutine(fastmath={"reassoc"}, forceinline=True)
def _add_row(sums: Any, largest: Any, peaks: Any, gradient: Any, start: Any, inverse: Any, following: Any) -> Any:
    """Add a row to its columns. Return the sum of the next row's magnitudes, which arrive from memory meanwhile."""
    total = 0.0
    for column in range(sums.size):
        total += np.float64(abs(gradient[np.uintp(following + column)]))
        magnitude = abs(gradient[np.uintp(start + column)])
        relative = magnitude * inverse
        sums[column] += relative
        largest[column] = max(largest[column], to_bits(relative))
        peaks[column] = max(peaks[column], to_bits(magnitude))
    return total


@subroutine
def _encode_norm(bits: Any) -> Any:
    return _shift_upward(min(bits, LARGEST_NORM), NORM_SHIFT)


@subroutine
def _decode_norm(code: Any) -> Any:
    return from_bits(np.int32(code) << NORM_SHIFT)


@subroutine
def _shift_upward(bits: Any, shift: Any) -> Any:
    return (bits + (1 << shift) - 1) >> shift
