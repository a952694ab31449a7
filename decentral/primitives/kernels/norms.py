"""Kernels for the norms of `norms.py`: one for the rows of all parameters of a bucket, and one for the columns.

A program sums whole rows or whole columns, tile after tile. So no sum is shared between programs, and its order is the
same in every run. A task's fields are those of a `Slot`, and then the width of its tiles.
"""

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import decentral.primitives.norms as definition
from decentral.primitives.kernels.device_functions import divide, magnitude_keys
from decentral.primitives.kernels.launch import kernel, tl
from decentral.primitives.kernels.short_blocks import BLOCK
from decentral.primitives.kernels.task_table import TaskTable, find_task
from decentral.primitives.kernels.tree_messages import BLOCKS, list_offsets, load_floats, view_floats
from decentral.primitives.pieces import PieceTable

TILE = tl.constexpr(1024)
NARROW = tl.constexpr(16)
WIDE = tl.constexpr(256)
"""A tile has 1, `NARROW` or `WIDE` columns, so that few threads idle at any shape."""
FIELDS = tl.constexpr(5)
OUTLIER = tl.constexpr(definition.OUTLIER)
PEAK_SHARE = tl.constexpr(definition.PEAK_SHARE)
LEAST_DIVISOR = tl.constexpr(definition.LEAST_DIVISOR)
NORM_SHIFT = tl.constexpr(definition.NORM_SHIFT)
LARGEST_NORM = tl.constexpr(definition.LARGEST_NORM)
WEIGHT_SHIFT = tl.constexpr(definition.WEIGHT_SHIFT)
LEAST_WEIGHT = tl.constexpr(definition.LEAST_WEIGHT)
LARGEST_WEIGHT = tl.constexpr(definition.LARGEST_WEIGHT)
INFINITY_KEY = tl.constexpr(0x7F800000)


def measure_norms_(gradient: Tensor, norms: Tensor, table: PieceTable) -> None:
    rows, columns = upload_norm_tasks(table)
    rows.launch(measure_rows, 0, len(table.slots), view_floats(gradient), norms)
    columns.launch(measure_columns, 0, len(table.slots), view_floats(gradient), norms)


def upload_norm_tasks(table: PieceTable) -> tuple[TaskTable, TaskTable]:
    """Return the tasks of a bucket's rows and columns. The first call puts them on its device."""
    if "rows" not in table.uploads:
        table.uploads["columns"] = _plan_columns(table.slot_fields, table.device)
        table.uploads["rows"] = _plan_rows(table.slot_fields, table.device)
    return table.uploads["rows"], table.uploads["columns"]


def _plan_rows(slots: NDArray[np.int64], device: torch.device) -> TaskTable:
    """Return the tasks of `measure_rows` for `slots: (parameters, 4)`."""
    _, rows, columns, _ = slots.T
    widths = np.select([columns >= WIDE.value, columns >= NARROW.value], [WIDE.value, NARROW.value], 1)
    return TaskTable(np.column_stack([slots, widths]), -(-rows // (TILE.value // widths)), device)


def _plan_columns(slots: NDArray[np.int64], device: torch.device) -> TaskTable:
    """Return the tasks of `measure_columns` for `slots: (parameters, 4)`. Narrow tiles make for many programs."""
    _, _, columns, _ = slots.T
    widths = np.where(columns >= NARROW.value, NARROW.value, 1)
    return TaskTable(np.column_stack([slots, widths]), -(-columns // widths), device)


@kernel
def measure_rows(table: tl.tensor, low: tl.tensor, high: tl.tensor, gradient: tl.tensor, norms: tl.tensor) -> None:
    """Write the codes of the rows' norms."""
    task, index = find_task(table, low, high, FIELDS)
    start, rows, columns, first_code = load_slot(task)
    width = tl.load(task + 4)
    if width == WIDE:
        _measure_rows(gradient + start, rows, columns, norms + first_code, index, WIDE)
    elif width == NARROW:
        _measure_rows(gradient + start, rows, columns, norms + first_code, index, NARROW)
    else:
        _measure_rows(gradient + start, rows, columns, norms + first_code, index, 1)


@kernel
def measure_columns(table: tl.tensor, low: tl.tensor, high: tl.tensor, gradient: tl.tensor, norms: tl.tensor) -> None:
    """Write the codes of the columns' weights and peaks, once `measure_rows` has run."""
    task, index = find_task(table, low, high, FIELDS)
    start, rows, columns, first_code = load_slot(task)
    if tl.load(task + 4) == NARROW:
        _measure_columns(gradient + start, rows, columns, norms + first_code, index, NARROW)
    else:
        _measure_columns(gradient + start, rows, columns, norms + first_code, index, 1)


@kernel
def load_slot(task: tl.tensor) -> tl.tuple:
    """Return the four fields of the `Slot` with which a task's fields begin."""
    return tl.load(task), tl.load(task + 1), tl.load(task + 2), tl.load(task + 3)


@kernel
def compute_scales(
    codes: tl.tensor, rows: tl.tensor, columns: tl.tensor, first: tl.tensor, inside: tl.tensor
) -> tl.tensor:
    """Return the scales of a matrix's elements from `first` on, `(BLOCKS, 64)`, and 0 outside the mask."""
    # Only the first element is divided in 64 bits, which takes a GPU many instructions.
    first_column = first % columns
    width = tl.minimum(columns, BLOCKS * BLOCK).to(tl.int32)
    rest_of_row = tl.minimum(columns - first_column, BLOCKS * BLOCK).to(tl.int32)
    beyond = list_offsets() - rest_of_row
    row = first // columns + tl.where(beyond < 0, 0, beyond // width + 1)
    column = tl.where(beyond < 0, first_column + list_offsets(), beyond % width)
    row_norms = _load_norms(codes + row, inside)
    weight_codes = tl.load(codes + rows + column, mask=inside, other=0).to(tl.int32)
    weights = ((weight_codes << WEIGHT_SHIFT) + LEAST_WEIGHT).to(tl.float32, bitcast=True)
    return tl.minimum(row_norms * weights, _load_norms(codes + rows + columns + column, inside) * PEAK_SHARE)


@kernel
def _measure_rows(
    matrix: tl.tensor, rows: tl.tensor, columns: tl.tensor, codes: tl.tensor, index: tl.tensor, WIDTH: tl.constexpr
) -> None:
    HEIGHT: tl.constexpr = TILE // WIDTH
    row = index * HEIGHT + tl.arange(0, HEIGHT)
    sums = tl.full([HEIGHT, WIDTH], 0, tl.float32)
    first_column = tl.full([], 0, tl.int64)
    while first_column < columns:
        column = first_column + tl.arange(0, WIDTH)[None, :]
        inside = (row[:, None] < rows) & (column < columns)
        sums += tl.abs(load_floats(matrix + row[:, None] * columns + column, inside))
        first_column += WIDTH
    means = divide(tl.sum(sums, 1), columns.to(tl.float32))
    tl.store(codes + row, _encode_norms(magnitude_keys(means)), mask=row < rows)


@kernel
def _measure_columns(
    matrix: tl.tensor, rows: tl.tensor, columns: tl.tensor, codes: tl.tensor, index: tl.tensor, WIDTH: tl.constexpr
) -> None:
    HEIGHT: tl.constexpr = TILE // WIDTH
    column = index * WIDTH + tl.arange(0, WIDTH)
    sums = tl.full([HEIGHT, WIDTH], 0, tl.float32)
    largest = tl.full([HEIGHT, WIDTH], 0, tl.float32)
    peak_keys = tl.full([HEIGHT, WIDTH], 0, tl.int32)
    first_row = tl.full([], 0, tl.int64)
    while first_row < rows:
        row = first_row + tl.arange(0, HEIGHT)[:, None]
        values = load_floats(matrix + row * columns + column[None, :], (row < rows) & (column[None, :] < columns))
        row_norms = tl.maximum(_load_norms(codes + row, row < rows), LEAST_DIVISOR)
        relative = tl.abs(values) * divide(1.0, row_norms)  # the reciprocal of a power of two is exact
        sums += relative
        largest = tl.maximum(largest, relative)
        peak_keys = tl.maximum(peak_keys, magnitude_keys(values))
        first_row += HEIGHT
    means = divide(tl.sum(sums, 0), rows.to(tl.float32))
    weights = tl.where(magnitude_keys(means) < INFINITY_KEY, tl.maximum(means, tl.max(largest, 0) * (1 / OUTLIER)), 1.0)
    weight_bits = tl.minimum(tl.maximum(magnitude_keys(weights), LEAST_WEIGHT), LARGEST_WEIGHT)
    tl.store(codes + rows + column, _shift_upward(weight_bits - LEAST_WEIGHT, WEIGHT_SHIFT), mask=column < columns)
    tl.store(codes + rows + columns + column, _encode_norms(tl.max(peak_keys, 0)), mask=column < columns)


@kernel
def _load_norms(codes: tl.tensor, inside: tl.tensor) -> tl.tensor:
    return (tl.load(codes, mask=inside, other=0).to(tl.int32) << NORM_SHIFT).to(tl.float32, bitcast=True)


@kernel
def _encode_norms(keys: tl.tensor) -> tl.tensor:
    return _shift_upward(tl.minimum(keys, LARGEST_NORM), NORM_SHIFT)


@kernel
def _shift_upward(bits: tl.tensor, SHIFT: tl.constexpr) -> tl.tensor:
    """Divide integers by 2^SHIFT, and round up to a byte."""
    return (((bits - 1) >> SHIFT) + 1).to(tl.uint8)
