"""Tables with a row for each sender and a column for each receiver, with or without their names."""

import re
from collections.abc import Sequence

from decentral.config.link_tables.cells import Entry, Links, is_value
from decentral.config.link_tables.headings import RECEIVER_WORDS, SENDER_WORDS
from decentral.config.link_tables.names import (
    are_names,
    find_column,
    is_numbering,
    to_node_name,
)
from decentral.config.link_tables.sheets import Sheet
from decentral.config.text_layout import Row

_TRANSPOSED = re.compile(rf"\b(?:{'|'.join(RECEIVER_WORDS)}) *[\\/] *(?:{'|'.join(SENDER_WORDS)})\b", re.IGNORECASE)


def read_square(sheet: Sheet, nodes: int) -> Links:
    """Read a matrix. Its rows are the nodes; named columns are found by their names, and others left out.

    Raises:
        ValueError: it has another number of rows or columns, or the names of the two do not fit together.
    """
    if len(sheet.rows) != nodes:
        remedy = "write - in an empty one"
        if len(sheet.rows) > nodes:
            remedy = "delete the others; named columns may stay"
        raise ValueError(
            f"found {len(sheet.rows)} rows of values; required: one for each of the {nodes} nodes ({remedy})"
        )
    rows = sheet.rows
    names = sheet.list_column(0)
    is_listed = len({*names}) == nodes and all(name and name in sheet.header for name in names)
    has_zero_diagonal = all(row.fields[node : node + 1] == ["0"] for node, row in enumerate(rows))
    is_narrow_triangle = len(sheet.header) > nodes and (is_listed or len(rows[0].fields) == 1) and not has_zero_diagonal
    has_names = are_names(names) or ((sheet.width > nodes or is_narrow_triangle) and (is_numbering(names) or is_listed))
    if has_names and all(to_node_name(name).isdecimal() for name in names):
        rows = sorted(rows, key=lambda row: float(row.fields[0]))
    corner, columns = _split_header(sheet, has_names, nodes)
    order = _find_order([row.fields[0] for row in rows], columns) if has_names else None
    rows = [Row(row.line, row.fields[has_names:]) for row in rows]
    _check_width(rows, len(columns) if order else nodes, sheet.header)
    cells = {}
    is_transposed = _TRANSPOSED.search(corner) is not None
    for sender, row in enumerate(rows):
        for receiver, column in enumerate(order or range(nodes)):
            if column < len(row.fields):
                link = (receiver, sender) if is_transposed else (sender, receiver)
                cells[link] = Entry(row.fields[column], f"line {row.line}")
    if order is None:  # the header may be a title that happens to have a field for each column
        remarks = [column for column in columns if column not in ("us", "s", "S")]
    else:
        remarks = re.findall(r"[(\[].*?[])]", " ".join(columns))
    return Links(cells, " ".join([corner, *remarks]))


def _split_header(sheet: Sheet, has_names: bool, nodes: int) -> tuple[str, list[str]]:
    """Return the text above the names of the rows, and the names of the columns."""
    header = sheet.header
    names = sheet.list_column(0) if has_names else []
    if len(header) < nodes and not any(find_column(name, header) for name in names):
        return " ".join(header), []
    if not has_names or not any(find_column(name, header) for name in names):
        start = len(header) - nodes
    elif sheet.separator is None:  # the words of the first cell are fields of their own
        first_named = min(min(find_column(name, header), default=len(header)) for name in names)
        start = max(0, min(first_named, len(header) - max(nodes, sheet.width - 1)))
    else:  # R writes no field above the names
        is_first_column = bool(find_column(header[0], names)) and not find_column(header[0], header[1:])
        start = 0 if is_first_column or sheet.width > len(header) >= nodes else 1
    return " ".join(header[:start]), header[start:]


def _find_order(names: Sequence[str], columns: Sequence[str]) -> list[int] | None:
    """Return the column of each row's name; None if the columns have other names, or none."""
    positions = [find_column(name, columns) for name in names]
    if not any(positions):
        return None
    for name, found_columns in zip(names, positions, strict=True):
        if not found_columns:
            raise ValueError(f"found no column {name!r}; required: the names of the rows, or others for all")
    order = [found_columns[0] for found_columns in positions]
    if len({*order}) == len(order) == sum(map(len, positions)):
        return order
    if len(columns) == len(names) and all(node in positions[node] for node in range(len(names))):
        return None  # nodes at one site share its name, and rows and columns have the same order
    repeated = next(name for node, name in enumerate(names) if len(positions[node]) > 1 or order.count(order[node]) > 1)
    raise ValueError(f"found the name {repeated!r} twice; give each row and each column a name of its own")


def _check_width(rows: Sequence[Row], columns: int, header: Sequence[str]) -> None:
    """Raise ValueError if a row has cells beyond the columns, or all have too few."""
    nodes = len(rows)
    for row in rows:
        if len(row.fields) > columns:
            if not is_value(row.fields[0]) or (not row.fields[0] and len(header) > columns):
                raise ValueError(f"found {row.fields[0][:40]!r} first in line {row.line}; name each row")
            required = f"each of the {nodes} nodes" if columns == nodes else f"each of the {columns} named columns"
            raise ValueError(f"found {len(row.fields)} cells in line {row.line}; required: one for {required}")
    width = max(len(row.fields) for row in rows)
    if max(width, len(header)) < nodes and any(rows[0].fields[1:]):  # a lower triangle may be so narrow
        raise ValueError(f"found {width} columns; required: one for each of the {nodes} nodes (write - in empty ones)")
