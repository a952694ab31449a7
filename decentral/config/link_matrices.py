"""Rates and latencies between all nodes, as lists or in a table: a row for each sender, a column for each receiver."""

import csv
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf
from pathlib import Path

from decentral.config.text_encoding import SPACES, decode
from decentral.config.text_files import SEPARATORS, Row, parse_decimal, read_rows
from decentral.errors import ConfigError

Cell = float | str | None
MatrixSource = str | list[Cell | list[Cell]]
"""The path of a table, its rows, or its diagonal alone."""
Matrix = list[list[float | None]]
"""Bits per second or seconds; None where nothing is given."""

_EMPTY = ("", "-", "\N{EN DASH}", "\N{EM DASH}", "x", "na", "n/a", "#n/a", "nan", "null", "none")
_UNLIMITED = ("inf", "unlimited")
_VALUE = re.compile(r"([-+]?[.,]?\d+(?:[.,]\d+)?(?:[eE][-+]?\d+)?) *(\S*)")


@dataclass(frozen=True)
class Quantity:
    """What a matrix holds: the factor of each unit by its pattern, and an example for errors."""

    units: Mapping[str, float]
    example: str

    def find_factors(self, text: str) -> set[float]:
        """Return the factors of the units that a text names as words of their own."""
        words = re.findall(r"[^\W_]+(?:['\N{RIGHT SINGLE QUOTATION MARK}-]\w+|/s\b)*", text)  # us-east-1 is one word
        return {factor for unit, factor in self.units.items() if any(re.fullmatch(unit, word) for word in words)}


# A capital B may mean bytes.
RATES = Quantity(
    {f"(?i:{prefix})(?:(?i:bits?(?:/s)?)|bps|b/s)": 1e3**power for power, prefix in enumerate(("", "k", "m", "g"))},
    "a rate such as 100mbit",
)
LATENCIES = Quantity(
    {"[u\N{MICRO SIGN}]s": 1e-6, "(?i:ms|milliseconds)": 1e-3, "(?i:s|seconds)": 1.0}, "a time such as 10ms"
)


def read_matrix(source: MatrixSource, quantity: Quantity, nodes: int, folder: Path = Path()) -> Matrix:
    """Read a matrix, in which an empty cell has the value of the opposite direction.

    Numbers without a unit are bits per second or seconds in lists. A file must name their unit above them.

    Raises:
        ConfigError: the file cannot be read, the size is not that of the nodes, or a cell is invalid.
    """
    try:
        if isinstance(source, str):
            rows, factor = _read_table(folder / Path(source).expanduser(), quantity, nodes)
        else:
            rows, factor = _read_lists(source, nodes), 1.0
        values = [
            [_parse_cell(cell, quantity, factor, row.where, i == j) for j, cell in enumerate(row.fields)]
            for i, row in enumerate(rows)
        ]
    except OSError as error:
        raise ConfigError(f"{source}: cannot be read ({error.strerror}); give a CSV file with a matrix") from error
    except (UnicodeDecodeError, csv.Error) as error:
        raise ConfigError(f"{source}: found no table of text; save it as CSV") from error
    except ValueError as error:
        raise ConfigError(f"{source}: {error}" if isinstance(source, str) else str(error)) from error
    return [[values[j][i] if value is None else value for j, value in enumerate(row)] for i, row in enumerate(values)]


def describe_matrix(matrix: Matrix, quantity: Quantity) -> str:
    """Describe the range of the given values, such as `links of 10 to 100 Mbit/s, lines of 1000 Mbit/s`."""
    scale, unit = (1e-6, "Mbit/s") if quantity is RATES else (1e3, "ms one way")
    parts = []
    for name, is_own in (("links", False), ("lines", True)):
        cells = [value for i, row in enumerate(matrix) for j, value in enumerate(row) if (i == j) == is_own]
        if given := [value * scale for value in cells if value is not None and value < inf]:
            parts.append(f"{name} of {' to '.join(dict.fromkeys(f'{end(given):g}' for end in (min, max)))} {unit}")
    return ", ".join(parts) or "an empty matrix"


def _read_lists(lists: Sequence[Cell | list[Cell]], nodes: int) -> list[Row]:
    if len(lists) != nodes:
        raise ValueError(f"found a list of {len(lists)}; required: a row for each of the {nodes} nodes")
    rows = []
    for node, given in enumerate(lists):
        cells = given if isinstance(given, list) else [given if other == node else None for other in range(nodes)]
        if len(cells) != nodes:
            raise ValueError(f"found {len(cells)} cells in row {node}; required: one for each of the {nodes} nodes")
        rows.append(Row(f"row {node}", [str(cell) for cell in cells]))
    return rows


def _read_table(path: Path, quantity: Quantity, nodes: int) -> tuple[list[Row], float | None]:
    """Return a file's cells without titles and names, and the factor of the unit that it names above them."""
    lines = decode(path.read_bytes()).translate(SPACES).splitlines()
    # The first line decides the separator, so titles that were typed above the table are taken off before.
    separator = max(SEPARATORS, key=lambda mark: sum(line.count(mark) >= nodes - 1 for line in lines))
    start = next((number for number, line in enumerate(lines) if line.count(separator) >= nodes - 1), 0)
    notes = [*lines[:start], *(line for line in lines if line.lstrip().startswith("#"))]
    rows = read_rows("\n".join([""] * start + lines[start:]))
    while rows and _is_note(rows[0]):
        notes.append(rows.pop(0).fields[0])
    header = rows.pop(0).fields if rows and _is_header(rows[0].fields, len(rows) - 1) else []
    while len(rows) > nodes and _is_note(rows[-1]):
        notes.append(rows.pop().fields[0])
    if len(rows) != nodes:
        raise ValueError(
            f"found {len(rows)} rows of values; required: one for each of the {nodes} nodes (write - in an empty one)"
        )
    factors = quantity.find_factors(
        " ".join([*notes, *header[:-nodes], *re.findall(r"[(\[].*?[])]", " ".join(header))])
    )
    return _remove_names(rows, header), factors.pop() if len(factors) == 1 else None


def _remove_names(rows: Sequence[Row], header: list[str]) -> list[Row]:
    """Return the square of cells. Columns that have the rows' names are put in their order."""
    nodes, names = len(rows), [row.fields[0] for row in rows]
    is_wide = max(len(fields) for fields in (header, *(row.fields for row in rows))) > nodes
    is_numbered = is_wide and _is_numbering(names)
    has_names = is_numbered or all(name and not is_value(name) for name in names)
    if is_numbered:
        rows, names = sorted(rows, key=lambda row: int(row.fields[0])), sorted(names, key=int)
    columns = header[-nodes:]
    order = [columns.index(name) for name in names] if sorted({*columns}) == sorted(names) else range(nodes)
    if isinstance(order, range) and has_names and {*names} & {*columns} and (missing := {*names} - {*columns}):
        raise ValueError(f"found no column {min(missing)!r}; required: the names of the rows, or others for all")
    width = max(len(row.fields) - has_names for row in rows)
    if max(width, len(header)) < nodes and any(rows[0].fields[has_names + 1 :]):  # a lower triangle may be so narrow
        raise ValueError(f"found {width} columns; required: one for each of the {nodes} nodes (write - in empty ones)")
    square = []
    for row in rows:
        cells = row.fields[has_names:]
        if any(cells[nodes:]):
            raise ValueError(f"found {len(cells)} cells in {row.where}; required: one for each of the {nodes} nodes")
        cells += [""] * nodes
        square.append(Row(row.where, [cells[column] for column in order]))
    return square


def is_value(text: str) -> bool:
    """Whether a text is the content of a cell, and no name."""
    found = _VALUE.fullmatch(text)
    is_number = found is not None and re.fullmatch(r"s?|[^\W\d][/a-zA-Z]+", found[2]) is not None
    return is_number or text.lower() in (*_EMPTY, *_UNLIMITED)


def _is_note(row: Row) -> bool:
    return not any(row.fields[1:]) and not is_value(row.fields[0])


def _is_header(fields: Sequence[str], rows_below: int) -> bool:
    names = [field for field in fields[1:] if field]
    is_numbered = len(fields) >= rows_below > 0 and _is_numbering(fields[-rows_below:])
    return is_numbered or (bool(names) and not any(is_value(name) for name in names))


def _is_numbering(names: Sequence[str]) -> bool:
    return any({*names} == {str(first + node) for node in range(len(names))} for first in (0, 1))


def _parse_cell(text: str, quantity: Quantity, factor: float | None, where: str, is_own: bool) -> float | None:
    text = text.strip()
    if text.lower() in _EMPTY:
        return None
    if quantity is RATES and text.lower() in _UNLIMITED:
        return inf
    found, fault = _VALUE.fullmatch(text), f"found {text[:40]!r} in {where}; required: {quantity.example}"
    if found is None or (found[2] and not any(re.fullmatch(unit, found[2]) for unit in quantity.units)):
        raise ValueError(fault)
    if re.fullmatch(r"[1-9]\d{0,2},\d{3}", found[1]):
        raise ValueError(f"{fault}, without a comma that may separate thousands")
    number, factor = parse_decimal(found[1]), next(iter(quantity.find_factors(found[2])), factor)
    if is_own and (number == 0 or quantity is LATENCIES):
        return None
    if not 0 <= number < inf or (number == 0 and quantity is RATES):
        raise ValueError(f"{fault}, above zero")
    if factor is None and number:
        raise ValueError(f"{fault}; add the unit to each number, or name it in the first cell or in a line above")
    return number * (factor or 1.0)
