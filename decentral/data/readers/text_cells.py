"""Split the text of a table into columns of cells, by Arrow."""

import csv
import re
from collections.abc import Sequence
from contextlib import suppress
from io import StringIO
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv as arrow_csv

from decentral.config.text_layout import Cells, Layout, read_lines, split_rows

BLOCK_BYTES, BYTES_PER_COLUMN = 1 << 20, 1 << 12
"""Bytes that Arrow splits at a time, and at least for each column; no row may be longer."""


class Floats(NamedTuple):
    """Columns that become float64 if all their cells are plain numbers or empty, which saves time and memory."""

    columns: Sequence[int] = ()
    decimal: str = "."


def split_cells(head: Cells, layout: Layout, floats: Floats) -> list[Any]:
    """Return the columns below the header.

    Args:
        head: the text, with its first rows.
        floats: columns that need not stay text.

    Raises:
        ValueError, csv.Error: a row has another length, or a quotation mark is not closed.
    """
    content, rows = head.content, head.rows
    lines_above = rows[layout.first - 1].line if layout.first else 0
    start = sum(len(line.encode()) for line in islice(read_lines(content), lines_above))
    text = _collapse_spaces(content[start:]) if head.separator is None else memoryview(content)[start:]
    separator, has_quotes = head.separator or " ", b'"' in content
    width = max(len(rows[layout.first].fields), layout.width)
    # Arrow takes a quotation mark after a space for part of the text.
    if not (has_quotes and re.search(rb' "(?<![^ \r\n%b] ")' % re.escape(separator.encode()), text)):
        with suppress(pa.ArrowInvalid):  # rows of different lengths
            columns = _split_by_arrow(text, separator, width, floats, has_quotes)
            last = str(columns[-1][-1].as_py())
            if ("\n" in last or "\r" in last) and not bytes(text[-99:]).rstrip().endswith(b'"'):
                raise csv.Error(f"the quotation mark before {last[:20]!r} is never closed; remove it")
            if all(pc.all(_is_empty(column)).as_py() for column in columns[layout.width :]):
                return columns
    return _split_by_arrow(_even_rows(head, layout), ",", layout.width, floats, has_quotes=True)


def _collapse_spaces(text: bytes) -> bytes:
    """Return a text with one space between its fields, and none around its lines."""
    text = text.replace(b"\t", b" ").replace(b"\r", b"\n")
    while b"  " in text:
        text = text.replace(b"  ", b" ")
    return text.replace(b" \n", b"\n").replace(b"\n ", b"\n").strip()


def _split_by_arrow(
    text: bytes | memoryview, separator: str, width: int, floats: Floats, has_quotes: bool
) -> list[Any]:
    """Return the columns as text; those of `floats` as numbers, if all their cells are plain ones."""
    # Arrow aborts the process if memory runs out while it parses. This raises MemoryError before, and touches no page.
    np.empty(5 * len(text) // 2 + 64 * BLOCK_BYTES, np.uint8)
    if floats.columns:
        with suppress(pa.ArrowInvalid):
            return _read_columns(text, separator, width, floats, has_quotes)
    return _read_columns(text, separator, width, Floats(), has_quotes)


def _read_columns(text: bytes | memoryview, separator: str, width: int, floats: Floats, has_quotes: bool) -> list[Any]:
    types = dict.fromkeys(map(str, range(width)), pa.string()) | dict.fromkeys(map(str, floats.columns), pa.float64())
    table = arrow_csv.read_csv(
        pa.BufferReader(text),
        arrow_csv.ReadOptions(
            use_threads=False, block_size=max(BLOCK_BYTES, BYTES_PER_COLUMN * width), column_names=list(types)
        ),
        arrow_csv.ParseOptions(delimiter=separator, newlines_in_values=has_quotes),
        arrow_csv.ConvertOptions(check_utf8=False, column_types=types, null_values=[""], decimal_point=floats.decimal),
    )
    return list(table.columns)


def _even_rows(head: Cells, layout: Layout) -> bytes:
    """Write the rows of samples again, with commas and equally many fields; further ones may be empty."""
    text, width = StringIO(), layout.width
    writer = csv.writer(text)
    for line, fields in islice(split_rows(head.content, head.separator), layout.first, None):
        if (count := len(fields)) < width or any(fields[width:]):
            problem = f"{count} of {width} fields" if count < width else f"{count} fields instead of {width}"
            raise ValueError(f"line {line} ({' '.join(fields)[:40]!r}) has {problem}; correct or remove it")
        writer.writerow(fields[:width])
    return text.getvalue().encode()


def _is_empty(cells: Any) -> Any:
    if cells.type != pa.string():
        return cells.is_null()
    return pc.invert(pc.binary_length(pc.utf8_trim_whitespace(cells)).cast(pa.bool_()))


def drop_empty_rows(columns: Sequence[Any]) -> Sequence[Any]:
    """Return the columns without the rows that have nothing but separators."""
    is_empty = _is_empty(columns[0])
    for column in columns[1:]:
        if not pc.any(is_empty).as_py():
            return columns
        is_empty = pc.and_(is_empty, _is_empty(column))
    return [column.filter(pc.invert(is_empty)) for column in columns]
