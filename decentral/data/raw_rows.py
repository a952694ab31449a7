"""Read new rows, from a file or from Python, into the columns that an encoding expects."""

import re
import warnings
from collections.abc import Mapping
from dataclasses import replace
from math import prod
from os import PathLike
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import pyarrow as pa
from torch import Tensor

from decentral.config.text_spellings import is_word, simplify_text
from decentral.data.column_choice import list_columns, simplify
from decentral.data.encoding import ColumnEncoding, Encoding, arrange_images
from decentral.data.file_data import find_table_file, read_table_file
from decentral.data.readers.arrow_tables import convert_column
from decentral.data.readers.text_numbers import TextColumn
from decentral.data.readers.text_tables import Expected
from decentral.data.table import (
    MISSING_TEXT,
    Array,
    LazyColumns,
    Table,
    convert_to_text,
    find_missing,
    is_text,
    list_names,
)
from decentral.errors import ConfigError

_TRUTH = {"false": "0", "true": "1"}
_FORMS = "the path of a table, a DataFrame, a list of dicts, a dict of values or of columns, or an array"


def read_raw_rows(rows: Any, encoding: Encoding) -> Table:
    """Return the input columns of some rows, with the names and types that they had in training.

    Args:
        rows: the path of a table, a DataFrame, dicts, or an array.

    Raises:
        ConfigError: there are no rows, a column is absent, or it has values of another type or shape.
    """
    table = _read_file(Path(rows), encoding) if isinstance(rows, str | PathLike) else _read_object(rows, encoding)
    if not len(table):
        raise ConfigError(f"found no rows to encode; required: {_FORMS}")
    _check_decimal(table.dialect and table.dialect.decimal, encoding)
    names, columns = _match_columns(table, encoding), {}
    for column in encoding.inputs:
        values = table.columns[names[column.name]]
        is_category = column.kind == "categories"
        if not is_category and (found := table.ambiguous.get(names[column.name])):
            _refuse_ambiguous(table, column.name, *found)
        columns[column.name] = (
            match_texts(values, column) if is_category else _read_numbers(values, column, table, encoding)
        )
    lacking = [f"{name} ({count:,})" for name, values in columns.items() if (count := find_missing(values).sum())]
    if lacking and encoding.missing != "fill":
        problem = f"rows lack a value in {list_names(lacking, 20)}"
        warnings.warn(f"{problem}; they get the mean of the training rows, or the most frequent string", stacklevel=3)
    return replace(table, columns=columns)


def _read_file(path: Path, encoding: Encoding) -> Table:
    names = [column.name for column in encoding.columns if column.name] if encoding.has_names else []
    texts = [column.name for column in encoding.inputs if column.kind == "categories" and encoding.has_names]
    expected = Expected(names, texts, encoding.dialect)
    path = find_table_file(path.expanduser())
    return read_table_file(path, None, encoding.size, expected=expected)[0]


def _read_object(rows: Any, encoding: Encoding) -> Table:
    """Return the table of a Python object; its columns are converted when they are looked up."""
    cells, has_names = _list_cells(rows, encoding)
    names = [column.name for column in encoding.inputs if column.name in cells] or list(cells)
    if len(lengths := {len(cells[name]) for name in names}) > 1:
        raise ConfigError(f"found columns of {list_names(sorted(lengths))} values; all must have one for each row")
    columns = LazyColumns(cells, lambda name: _convert_cells(cells[name], name, encoding.size))
    return Table(columns, max(lengths, default=0), has_names=has_names)


def _list_cells(rows: Any, encoding: Encoding) -> tuple[dict[str, Any], bool]:
    """Return the cells of each column, and whether the columns have names."""
    rows = rows.detach().cpu().numpy() if isinstance(rows, Tensor) else rows
    if hasattr(rows, "columns"):  # of pandas, Polars or Arrow
        names = getattr(rows, "column_names", rows.columns)
        return {str(name): rows[name] for name in names}, list(names) != list(range(len(names)))
    if hasattr(rows, "items"):  # also a row of pandas
        cells, first = {str(name): values for name, values in rows.items()}, encoding.inputs[0]
        shape = np.array(cells.get(first.name, next(iter(cells.values()), [])), object).shape
        is_row = not shape or (first.kind != "categories" and prod(shape) == prod(first.shape) > 1 < shape[0])
        return {name: [values] if is_row else values for name, values in cells.items()}, True
    if not isinstance(rows, np.ndarray):
        rows = list(rows) if hasattr(rows, "__iter__") else [rows]
        if all(isinstance(row, Mapping) for row in rows):
            keys = dict.fromkeys(key for row in rows for key in row)
            return {str(key): [row.get(key) for row in rows] for key in keys}, True
    if len(encoding.inputs) == 1 and encoding.inputs[0].kind != "categories" and encoding.sample_shape != (1,):
        return {encoding.inputs[0].name: rows}, True
    matrix = rows if isinstance(rows, np.ndarray) else np.array(rows, object)
    if matrix.ndim != 2:
        raise ConfigError(f"found values of shape {matrix.shape} to encode; required: {_FORMS} (rows, columns)")
    return {str(number): values for number, values in enumerate(matrix.T)}, False


def _convert_cells(cells: Any, name: str, size: int | None) -> Array:
    if isinstance(cells, np.ndarray | Tensor) and (array := np.asarray(cells)).dtype.kind in "iuf":
        return array
    if isinstance(cells, list | tuple):
        cells = [cell.tolist() if isinstance(cell, np.ndarray | Tensor) else cell for cell in cells]
    try:
        column = cells if isinstance(cells, pa.ChunkedArray) else pa.array(cells, from_pandas=True)
    except (pa.ArrowException, TypeError, OverflowError):  # numbers and text together
        column = pa.array(["" if cell is None or str(cell) in ("nan", "<NA>") else str(cell) for cell in cells])
    chunks = column if isinstance(column, pa.ChunkedArray) else pa.chunked_array([column])
    return convert_column(chunks, f"column {name!r}", size)


def _match_columns(table: Table, encoding: Encoding) -> dict[str, str]:
    """Return the table's name for each input: the same or nearly so, or without names that at its position."""
    inputs, given = [column.name for column in encoding.inputs], list(table.columns)
    everything = [column.name for column in encoding.columns]
    unlabeled = [column.name for column in encoding.columns if column.kind != "targets"]
    if not table.has_names:
        for names in (everything, unlabeled, inputs):
            if len(names) == len(given):
                return dict(zip(names, given, strict=True))
        raise ConfigError(
            f"found {len(given)} columns without names; required: the {len(everything)} of {encoding.source}, these "
            f"without the targets, or its {len(inputs)} inputs ({list_names(inputs)})"
        )
    alike = {simplify(name): name for name in given if name not in everything}
    matched = {name: name if name in table.columns else alike.get(simplify(name)) for name in inputs}
    if absent := [name for name in inputs if matched[name] is None]:
        raise ConfigError(f"the rows lack the columns {list_names(absent, 20)}; found {list_columns(table)}")
    return {name: str(match) for name, match in matched.items()}


def match_texts(values: Array, column: ColumnEncoding) -> Array:
    """Return texts as the categories spell them: a DataFrame may have True for TRUE, or 7 for 007."""
    texts = convert_to_text(values).tolist()
    keys = [_simplify_category(category) for category in column.categories]
    alike = {key: category for key, category in zip(keys, column.categories, strict=True) if keys.count(key) == 1}
    spelling = {text: text for text in dict.fromkeys(texts)}
    for text in [text for text in spelling if text not in column.categories]:
        spelling[text] = alike.get(_simplify_category(text), "" if text.strip().lower() in MISSING_TEXT else text)
    if unseen := [repr(text) for text in spelling.values() if text and text not in column.categories]:
        problem = f"column {column.name!r} has {list_names(unseen)}, which the training table did not have"
        warnings.warn(f"{problem}; such rows count as none of its categories", stacklevel=4)
    return np.array([spelling[text] for text in texts], object)


def _simplify_category(text: str) -> str:
    plain = simplify_text(text)
    try:
        return str(float(_TRUTH.get(plain, plain)))
    except ValueError:
        return plain


def _check_decimal(decimal: str | None, encoding: Encoding) -> None:
    """Refuse a decimal comma if release 0.1 read the training rows without one: it took 0,948 for 948."""
    if decimal == "," and encoding.is_earlier and encoding.dialect and encoding.dialect.decimal != ",":
        raise ConfigError(
            "found numbers with a decimal comma, which release 0.1 took for one of thousands when it trained this "
            "model; write them as it read them, such as 948 for 0,948, or train again"
        )


def _refuse_ambiguous(table: Table, name: str, row: int, cell: str) -> NoReturn:
    problem = (
        f"column {name!r} has {cell} in {table.describe_row(row)}, whose separator may be of thousands or decimals"
    )
    raise ConfigError(f"{problem}; write {re.sub('[.,]', '', cell)} or {cell}0")


def _read_numbers(values: Array, column: ColumnEncoding, table: Table, encoding: Encoding) -> Array:
    """Return a column as finite or missing numbers of the right shape."""
    if is_text(values):
        texts = [_TRUTH.get(text.strip().lower(), text) for text in values.tolist()]
        cells = TextColumn(pa.chunked_array([texts], pa.string()))
        shown = cells.find_decimal_signs() if cells.may_be_numbers else set()
        decimal = min(shown) if len(shown) == 1 else encoding.dialect and encoding.dialect.decimal
        _check_decimal(decimal, encoding)
        if decimal is None and (found := cells.find_ambiguous()):
            _refuse_ambiguous(table, column.name, *found)
        if (numbers := cells.parse_numbers(decimal or ".")) is None:
            row = next((row for row, text in enumerate(texts) if is_word(text)), 0)
            problem = f"column {column.name!r} has {texts[row][:40]!r} in {table.describe_row(row)}, not a number"
            raise ConfigError(f"{problem}; correct it, or leave it empty")
        values = numbers
    shape = arrange_images(values).shape[1:] if column.kind == "images" else (values[0].size,)
    if list(shape) != column.shape:
        raise ConfigError(f"column {column.name!r} has values of shape {shape}; required: {tuple(column.shape)}")
    if (infinite := np.isinf(values)).any():
        row = int(np.argwhere(infinite)[0, 0])
        raise ConfigError(f"column {column.name!r} has infinity in {table.describe_row(row)}; correct it")
    return values
