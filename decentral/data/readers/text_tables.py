"""Read tables in text files, as spreadsheets, pandas, R and other programs save them.

Whatever its size, `text_layout` finds the header of a file, `text_cells` splits it, and `text_numbers` converts it.
"""

import codecs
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

from decentral.config.text_encoding import LEGACY, find_encoding
from decentral.config.text_layout import (
    SAMPLE_ROWS,
    Layout,
    Row,
    find_layout,
    find_numeric_header,
    find_separator,
    include_sparse_rows,
    read_lines,
    split_rows,
    take_declared_separator,
)
from decentral.data.data_files import read_whole
from decentral.data.readers import earlier_tables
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
    is_earlier: bool = False,
    decimal: str | None = None,
) -> Table:
    """Read the table in a text file, gzipped or not.

    Args:
        path: the file.
        encoding: encoding of the text; found from it if None.
        expected: what is known of the file; None for a training table.
        is_earlier: whether to read it by the rules of `earlier_tables`.
        decimal: the decimal sign of columns whose numbers show none; found from the others if None.

    Raises:
        ConfigError: the file cannot be read, is no table, or has a row of another length.
        MissingEnvironmentError: it does not fit in memory.
    """
    with limit_memory(path):
        try:
            return _read_table(path, encoding, expected, is_earlier, decimal)
        except (ValueError, csv.Error) as error:
            raise ConfigError(f"{path}: {str(error).splitlines()[0][:300]}") from error


def _read_table(
    path: Path, encoding: str | None, expected: Expected | None, is_earlier: bool, decimal: str | None
) -> Table:
    content, encoding = _read_utf8(path, encoding, expected)
    content, separator = _choose_separator(content, expected)
    rows = list(islice(split_rows(content, separator), SAMPLE_ROWS))
    if not rows:
        raise ValueError("is empty; expected a table with a sample in each row")
    known = None if expected is None else expected.names
    layout = find_layout(rows, separator, known)
    layout = layout if is_earlier else include_sparse_rows(find_numeric_header(layout, rows, known), rows)
    names = _name_columns(layout)
    floats = Floats() if is_earlier else _find_floats(rows[layout.first :], names, expected)
    cells, is_regular = split_cells(content, layout, rows, floats)
    plain = earlier_tables.parse_large_table(cells, len(content)) if is_earlier and is_regular else None
    del content
    columns = {
        name: TextColumn(column) if column.type == pa.string() else FloatColumn(column, floats.decimal)
        for name, column in zip(names, drop_empty_rows(cells[: layout.width]), strict=True)
    }
    del cells  # the text of each column is freed once it is converted
    converted, decimals = _convert_columns(columns, separator, expected, is_earlier, decimal)
    converted = converted if plain is None else dict(zip(names, plain, strict=True))
    titles = rows[: layout.first - (layout.names is not None)]
    return Table(
        {name: values for name, values in converted.items() if not _is_margin(name, values)},
        len(converted[names[0]]),
        _build_line_finder(path, encoding, expected, layout),
        has_names=layout.names is not None,
        notes=tuple(f"line {title.line}, a title" for title in titles),
        dialect=Dialect(encoding, separator, decimals.of_table),
        ambiguous={name: found for name, found in decimals.ambiguous.items() if not is_text(converted[name])},
    )


def _read_utf8(path: Path, encoding: str | None, expected: Expected | None) -> tuple[bytes, str]:
    """Return the text of a file in UTF-8, and the encoding that it had."""
    content = read_whole(path)
    used = encoding or find_encoding(content)
    if encoding is None and used == LEGACY and expected and expected.dialect:
        used = LEGACY if expected.dialect.encoding.lower().startswith("utf") else expected.dialect.encoding
    try:
        if encoding is not None or used != "utf-8":
            content = content.decode(used).encode()
    except LookupError as error:
        raise ConfigError(
            f"found the encoding {used!r}; required: the name of a Python codec, such as cp1251"
        ) from error
    except UnicodeError as error:
        remedy = "set encoding, such as cp1251 or gbk" if encoding is None else "set another encoding"
        raise ConfigError(
            f"{path}: is not valid text in {used} ({getattr(error, 'reason', error)}); {remedy}"
        ) from error
    if encoding is None and used == LEGACY:
        text_of = f"{path.name} is not Unicode, and is read as Western European text ({used})"
        warnings.warn(f"{text_of}; if letters are wrong, set encoding, such as cp1251", Notice, stacklevel=2)
    return content.removeprefix(codecs.BOM_UTF8), used


def _choose_separator(content: bytes, expected: Expected | None) -> tuple[bytes, str | None]:
    """Return the text, in which a line that declares the separator for Excel is emptied, and the separator."""
    content, declared = take_declared_separator(content)
    if declared is not None:
        return content, declared
    if expected is not None and next(read_lines(content), "").strip().strip('"') in expected.names:
        return content, "\t"  # one column, whose commas and spaces separate nothing
    return content, find_separator(content)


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
    is_earlier: bool,
    given: str | None,
) -> tuple[dict[str, Array], _Decimals]:
    """Convert and empty `columns`; return also the decimal signs, of which the user may have `given` the table's."""
    texts = expected.texts if expected else ()
    numeric = [name for name, column in columns.items() if name not in texts and column.may_be_numbers]
    dialect = expected.dialect if expected else None
    known = dialect.decimal if dialect and dialect.separator == separator else None
    if is_earlier:
        decimal = known or earlier_tables.find_decimal([columns[name] for name in numeric], separator)
        decimals = _Decimals(decimal, dict.fromkeys(numeric, decimal), {})
    else:
        decimals = _find_decimals({name: columns[name] for name in numeric}, separator, known, given)
    converted = {}
    for name in list(columns):
        column = columns.pop(name)
        sign = decimals.of_columns.get(name)
        numbers = None if sign is None else column.parse_numbers(sign, groups_zero=is_earlier)
        converted[name] = column.parse_text() if numbers is None else numbers
    return converted, decimals


def _find_decimals(
    columns: dict[str, TextColumn], separator: str | None, known: str | None, given: str | None
) -> _Decimals:
    """Return the decimal sign of a table and of each column: what its numbers show, else what the others' do."""
    known = given or known
    has_point, has_comma = (any(column.contains(sign) for column in columns.values()) for sign in ".,")
    if not has_comma and (not has_point or (separator != ";" and known != ",")):
        return _Decimals("." if has_point else given, dict.fromkeys(columns, "."), {})
    shown = {name: column.find_decimal_signs() for name, column in columns.items()}
    everywhere = set().union(*shown.values())
    usual = known or ("," if separator == ";" and has_comma else ".")
    decimal = min(everywhere) if len(everywhere) == 1 and given is None else usual
    ambiguous = {}
    if len(everywhere) != 1 and known is None:
        for name in (name for name in columns if len(shown[name]) != 1):
            if (found := columns[name].find_ambiguous()) and ("," in found[1] or separator == ";"):
                ambiguous[name] = found
    of_columns = {name: min(shown[name]) if len(shown[name]) == 1 else decimal for name in columns}
    return _Decimals(decimal, of_columns, ambiguous)


def _build_line_finder(path: Path, encoding: str, expected: Expected | None, layout: Layout) -> Callable[[int], str]:
    """Return `describe_row`, which reads the file again as far as it must: only errors need lines."""
    lines: list[int] = []

    def describe_row(row: int) -> str:
        if row >= len(lines):
            content = _choose_separator(_read_utf8(path, encoding, expected)[0], expected)[0]
            rows = islice(split_rows(content, layout.separator), layout.first, layout.first + 2 * row + SAMPLE_ROWS)
            with suppress(csv.Error):  # a field that is too long for Python
                lines[:] = [sample.line for sample in rows]
        return f"line {lines[row]}" if row < len(lines) else f"row {row + 1}"

    return describe_row
