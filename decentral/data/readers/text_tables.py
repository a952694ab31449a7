"""Read tables in text files, as spreadsheets, pandas, R and other programs save them.

`text_layout` finds the layout of a file from its first rows. Arrow then splits all rows, in `text_cells`, and
`text_numbers` converts them.
"""

import csv
import re
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from decentral.config.text_encoding import LEGACY, NoTextError, read_text
from decentral.config.text_layout import FIND, SAMPLE_ROWS, Layout, Row, find_layout, read_lines, split_table
from decentral.data.data_files import read_whole
from decentral.data.readers.arrow_tables import limit_memory
from decentral.data.readers.text_cells import Floats, drop_empty_rows, split_cells
from decentral.data.readers.text_numbers import FloatColumn, TextColumn, are_plain_floats
from decentral.data.table import Array, Dialect, Table, is_text
from decentral.errors import ConfigError, Notice


class Expected(NamedTuple):
    """What the training table tells of a file with further rows, which may be too few to show it."""

    names: Collection[str]  # of the columns; none if it has no header
    texts: Collection[str]  # names of the columns of text, in which 007 is no number
    dialect: Dialect | None


class _Decimals(NamedTuple):
    """The decimal signs of a table."""

    of_table: str | None
    of_columns: dict[str, str]
    ambiguous: dict[str, tuple[int, str]]  # as in `Table`


def read_text_table(
    path: Path,
    encoding: str | None = None,
    expected: Expected | None = None,
    *,
    decimal: str | None = None,
) -> Table:
    """Read the table in a text file, gzipped or not.

    Args:
        path: the file.
        encoding: encoding of the text; found from it if None.
        expected: what is known of the file; None for a training table.
        decimal: the decimal sign of columns whose numbers show none; found from the others if None.

    Raises:
        ConfigError: the file cannot be read, is no table, or has a row of another length.
        MissingEnvironmentError: it does not fit in memory.
    """
    with limit_memory(path):
        try:
            return _read_table(path, encoding, expected, decimal)
        except (ValueError, csv.Error) as error:
            raise ConfigError(f"{path}: {str(error).splitlines()[0][:300]}") from error


def _read_table(path: Path, encoding: str | None, expected: Expected | None, decimal: str | None) -> Table:
    content, encoding = _read_utf8(path, encoding, expected)
    has_one_column = expected is not None and next(read_lines(content), "").strip().strip('"') in expected.names
    # In one column, commas and spaces separate nothing.
    head = split_table(content, separator="\t" if has_one_column else FIND, limit=SAMPLE_ROWS)
    separator, rows = head.separator, head.rows
    layout = find_layout(rows, None if expected is None else expected.names)
    names = _name_columns(layout)
    floats = _find_floats(rows[layout.first :], names, expected)
    cells = split_cells(head, layout, floats)
    del content, head
    columns = {
        name: TextColumn(column) if column.type == pa.string() else FloatColumn(column, floats.decimal)
        for name, column in zip(names, drop_empty_rows(cells[: layout.width]), strict=True)
    }
    del cells  # the text of each column is freed once it is converted
    converted, decimals = _convert_columns(columns, separator, expected, decimal)
    titles = rows[: layout.first - (layout.names is not None)]
    return Table(
        {name: values for name, values in converted.items() if not _is_margin(name, values)},
        len(converted[names[0]]),
        _build_line_finder(path, encoding, separator, layout),
        has_names=layout.names is not None,
        notes=tuple(f"line {title.line}, a title" for title in titles),
        dialect=Dialect(encoding, separator, decimals.of_table),
        ambiguous={name: found for name, found in decimals.ambiguous.items() if not is_text(converted[name])},
    )


def _read_utf8(path: Path, encoding: str | None, expected: Expected | None) -> tuple[bytes, str]:
    """Return the text of a file in UTF-8, and the encoding that it had."""
    code_page = LEGACY
    if expected and expected.dialect and not expected.dialect.encoding.lower().startswith("utf"):
        code_page = expected.dialect.encoding
    try:
        text = read_text(read_whole(path), encoding, code_page=code_page)
    except NoTextError as error:
        remedy = "set encoding, such as cp1251 or gbk" if encoding is None else "set another encoding"
        raise ConfigError(f"{path}: {error}; {remedy}") from error
    if text.is_guess:
        guess = f"{path.name} is not Unicode, and is read as Western European text ({text.encoding})"
        warnings.warn(f"{guess}; if letters are wrong, set encoding, such as cp1251", Notice, stacklevel=2)
    return text.content.encode(), text.encoding


def _find_floats(samples: Sequence[Row], names: Sequence[str], expected: Expected | None) -> Floats:
    """Return the columns whose first rows are plain numbers, with the decimal sign that most of them have."""
    texts = expected.texts if expected else ()
    columns = list(enumerate(islice(zip(*(row.fields for row in samples), strict=False), len(names))))
    candidates = [
        Floats([index for index, cells in columns if names[index] not in texts and are_plain_floats(cells, sign)], sign)
        for sign in ".,"
    ]
    return max(candidates, key=lambda floats: len(floats.columns))


def _name_columns(layout: Layout) -> list[str]:
    """Return a name for each column; repeated names get a number, as in pandas."""
    repeats: Counter[str] = Counter()
    names: dict[str, None] = {}
    for given in layout.names or map(str, range(layout.width)):
        name = given
        while name in names:
            repeats[given] += 1
            name = f"{given}.{repeats[given]}"
        names[name] = None
    return list(names)


def _is_margin(name: str, values: Array) -> bool:
    """Return whether a column has neither a name nor values."""
    return re.fullmatch(r"(\.\d+)?", name) is not None and values.dtype.kind == "f" and bool(np.isnan(values).all())


def _convert_columns(
    columns: dict[str, TextColumn],
    separator: str | None,
    expected: Expected | None,
    given: str | None,
) -> tuple[dict[str, Array], _Decimals]:
    """Convert and empty `columns`; return also the decimal signs, of which the user may have `given` the table's."""
    texts = expected.texts if expected else ()
    numeric = [name for name, column in columns.items() if name not in texts and column.may_be_numbers]
    dialect = expected.dialect if expected else None
    known = dialect.decimal if dialect and dialect.separator == separator else None
    decimals = _find_decimals({name: columns[name] for name in numeric}, separator, known, given)
    converted = {}
    for name in list(columns):
        column = columns.pop(name)
        sign = decimals.of_columns.get(name)
        numbers = None if sign is None else column.parse_numbers(sign)
        converted[name] = column.parse_text() if numbers is None else numbers
    return converted, decimals


def _find_decimals(
    columns: dict[str, TextColumn], separator: str | None, known: str | None, given: str | None
) -> _Decimals:
    """Return the decimal sign of a table and of each column: what its numbers show, else what the others' do."""
    known = given or known
    has_point, has_comma = (any(column.contains(sign) for column in columns.values()) for sign in ".,")
    if not has_comma and (not has_point or (separator not in (";", "\t") and known != ",")):
        return _Decimals("." if has_point else given, dict.fromkeys(columns, "."), {})
    shown = {name: column.find_decimal_signs() for name, column in columns.items()}
    everywhere = set().union(*shown.values())
    usual = known or ("," if separator == ";" and has_comma else ".")
    decimal = min(everywhere) if len(everywhere) == 1 and given is None else usual
    ambiguous = {}
    if len(everywhere) != 1 and known is None:
        for name in (name for name in columns if len(shown[name]) != 1):
            if found := columns[name].find_ambiguous(separator):
                ambiguous[name] = found
    of_columns = {name: min(shown[name]) if len(shown[name]) == 1 else decimal for name in columns}
    return _Decimals(decimal, of_columns, ambiguous)


def _build_line_finder(path: Path, encoding: str, separator: str | None, layout: Layout) -> Callable[[int], str]:
    """Return `describe_row`, which reads the file again as far as it must: only errors need lines."""
    lines: list[int] = []

    def describe_row(row: int) -> str:
        if row >= len(lines):
            text, limit = read_text(read_whole(path), encoding).content, layout.first + 2 * row + SAMPLE_ROWS
            with suppress(csv.Error):  # a field that is too long for Python
                rows = split_table(text, separator=separator, limit=limit).rows
                lines[:] = [sample.line for sample in rows[layout.first :]]
        return f"line {lines[row]}" if row < len(lines) else f"row {row + 1}"

    return describe_row
