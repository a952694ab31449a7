"""The norms of a bucket's gradients in CPU memory. Each row is read twice, the second time from the cache."""

from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.primitives.loops.floats import from_bits, load_float, to_bits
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
STORED_AS = {torch.float32: "float32", torch.bfloat16: "int16"}
"""The NumPy types in which the loops take the gradients of a dtype; see `load_float`."""
SPEED = 12
"""Of the definition, as a multiple of that of a sweep."""


def call_loop(stored: str) -> None:
    """Make numba load the loop for gradients of a NumPy type."""
    _measure(np.zeros((0, len(Slot._fields)), np.int64), np.zeros(0, stored), np.zeros(0, np.uint8))


LOADERS = {dtype: Loader(call_loop, stored) for dtype, stored in STORED_AS.items()}


def measure_norms_(gradient: Tensor, norms: Tensor, table: PieceTable) -> None:
    if not (is_flat(gradient, table) and LOADERS[gradient.dtype].is_ready(table.size // SPEED, len(table.slots))):
        return NotImplemented  # type: ignore[no-any-return]
    return _measure(table.slot_fields, view_stored(gradient), norms.numpy())


def is_flat(vector: Tensor, table: PieceTable) -> bool:
    """Return whether the loops can take a vector as the elements of a bucket."""
    return vector.dtype in STORED_AS and vector.is_contiguous() and len(vector) >= table.size


def view_stored(gradient: Tensor) -> Any:
    """Return the array in which the loops take a gradient."""
    return gradient.detach().view(getattr(torch, STORED_AS[gradient.dtype])).numpy()


@jit
def _measure(slots: Any, gradient: Any, norms: Any) -> None:
    for slot in slots:
        start, rows, columns, first_code = slot[0], slot[1], slot[2], slot[3]
        codes = norms[first_code:]
        sums = np.zeros(columns, np.float64)
        largest = np.zeros(columns, np.int32)  # the bits of magnitudes, among which NaN is the largest
        peaks = np.zeros(columns, np.int32)
        last = start + (rows - 1) * columns
        totals = (0.0, 0.0)
        for row in range(-2, rows, 2):  # the turn before the first row finds only the sums of the next
            inverses = (
                _write_row_code(codes, row, rows, totals[0] / columns),
                _write_row_code(codes, row + 1, rows, totals[1] / columns),
            )
            first = start + max(row, 0) * columns
            following = start + (row + 2) * columns
            starts = (first, min(first + columns, last), min(following, last), min(following + columns, last))
            totals = _add_rows(sums, largest, peaks, gradient, starts, inverses)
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


@subroutine
def _write_row_code(codes: Any, row: Any, rows: Any, mean: Any) -> Any:
    """Write the code of a row's norm, and return the reciprocal of that norm; 0 if there is no such row."""
    if not 0 <= row < rows:
        return f32(0)
    codes[row] = _encode_norm(to_bits(mean) & 0x7FFFFFFF)
    return f32(1) / max(_decode_norm(codes[row]), f32(LEAST_DIVISOR))  # exact, for a power of two


@subroutine(fastmath={"reassoc"}, forceinline=True)
def _add_rows(sums: Any, largest: Any, peaks: Any, gradient: Any, starts: Any, inverses: Any) -> Any:
    """Add two rows to their columns. Return the sums of two further rows, which arrive from memory meanwhile."""
    third = fourth = 0.0
    for column in range(sums.size):
        first = abs(load_float(gradient, starts[0] + column))
        second = abs(load_float(gradient, starts[1] + column))
        peaks[column] = max(peaks[column], to_bits(first), to_bits(second))
        first *= inverses[0]
        second *= inverses[1]
        largest[column] = max(largest[column], to_bits(first), to_bits(second))
        sums[column] += np.float64(first) + np.float64(second)
        third += np.float64(abs(load_float(gradient, starts[2] + column)))
        fourth += np.float64(abs(load_float(gradient, starts[3] + column)))
    return third, fourth


@subroutine
def _encode_norm(bits: Any) -> Any:
    return _shift_upward(min(bits, LARGEST_NORM), NORM_SHIFT)


@subroutine
def _decode_norm(code: Any) -> Any:
    return from_bits(np.int32(code) << NORM_SHIFT)


@subroutine
def _shift_upward(bits: Any, shift: Any) -> Any:
    return (bits + (1 << shift) - 1) >> shift
