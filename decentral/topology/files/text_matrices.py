"""Adjacency matrices in text: numbers alone, below a line of the nodes' names, or with the names beside them too."""

from collections.abc import Sequence
from dataclasses import replace

import networkx as nx
import numpy as np

from decentral.config.link_tables.cells import Entry, find_decimal_sign, is_empty
from decentral.config.link_tables.names import find_column
from decentral.config.link_tables.sheets import Sheet, put_names_first
from decentral.config.text_layout import Row
from decentral.config.text_spellings import is_number, parse_number
from decentral.topology.files.file_graph import FileGraph, Reading, parse_label
from decentral.topology.files.matrix_graph import build_matrix_graph
from decentral.topology.stochastic_matrices import Floats


def parse_matrix(rows: Sequence[Row], separator: str | None, reading: Reading) -> FileGraph | None:
    """Parse a square table; return None if the rows are something else, such as a list of edges.

    Raises:
        ValueError: the table has the same names above and beside it, but an entry is no number; or a name differs.
    """
    if len(rows) < 2 or len(rows) > len(rows[0].fields) + 1:
        return None
    if (entries := _parse_square(rows, separator, reading)) is not None:
        return build_matrix_graph(entries, reading)
    names = rows[0].fields
    if (named := _order_named_rows(put_names_first(Sheet(names, list(rows[1:]), [], separator)))) is not None:
        names, entries = [row.fields[0] for row in named], _parse_named_rows(named, separator, reading)
    elif len(names) == len(set(names)) == len(rows) - 1:
        entries = _parse_square(rows[1:], separator, reading)
    elif not names[0] and len(names) == len(rows):
        _check_row_names(rows[1:], names[1:])
    if entries is None:
        return None
    found = build_matrix_graph(entries, reading)
    graph = nx.relabel_nodes(found.graph, dict(enumerate(map(parse_label, names))))
    return replace(found, graph=graph, lists_nodes=True)


def _check_row_names(rows: Sequence[Row], columns: Sequence[str]) -> None:
    """Raise ValueError if the name of a matrix's row is that of no column."""
    for row in rows:
        if not find_column(row.fields[0], columns):
            raise ValueError(
                f"{row.where} begins with {row.fields[0][:40]!r}, which is the name of no column; give the rows of a "
                "matrix the names of its columns"
            )


def _order_named_rows(sheet: Sheet) -> list[Row] | None:
    """Return rows that begin with a name in the order of the columns of these names; None if there are no such."""
    header, names = sheet.header, sheet.list_column(0)
    if len(header) == len(names) > 2 and sheet.width > len(header):  # R writes no field above the names
        header = ["", *header]
    if header[1:] == [f"V{number}" for number in range(1, len(names) + 1)] and set(header).isdisjoint(names):
        header = ["", *names]  # R names columns so that have no names
    if header[0].isdigit() or len(names) <= (2 if header[0] else 1):
        return None
    found = [find_column(name, header[1:]) for name in names]
    if sorted(found) != [[column] for column in range(len(names))]:
        return None
    # Further columns may have remarks, but no entries.
    rows = [row for _, row in sorted(zip(found, sheet.rows, strict=True))]
    if any(is_number(field) for row in rows for field in row.fields[len(rows) + 1 : len(header)]):
        return None
    return [Row(line, fields[: len(rows) + 1] + fields[len(header) :]) for line, fields in rows]


def _parse_numbers(rows: Sequence[Row], separator: str | None, reading: Reading) -> dict[str, float]:
    """Return the value of each text that is a number."""
    cells = {field: row.line for row in rows for field in row.fields}
    numbers = [Entry(text, f"line {line}") for text, line in cells.items() if is_number(text)]
    decimal = find_decimal_sign(numbers, separator, reading.decimal)
    return {cell.text: parse_number(cell.text, decimal) for cell in numbers}


def _parse_square(rows: Sequence[Row], separator: str | None, reading: Reading) -> Floats | None:
    """Parse a square of numbers; return None for anything else, and for two or three rows that are edges."""
    if len(rows) < 2 or any(len(row.fields) != len(rows) for row in rows):
        return None
    values = _parse_numbers(rows, separator, reading)
    if not all(field in values for row in rows for field in row.fields):
        return None
    entries = np.array([[values[field] for field in row.fields] for row in rows])
    return entries if len(rows) > 3 or _is_small_matrix(rows, entries) else None


def _is_small_matrix(rows: Sequence[Row], entries: Floats) -> bool:
    """Tell a matrix of two or three rows from as many edges, whose ends are whole numbers.

    Raises:
        ValueError: the rows are a matrix, and also three different edges with weights.
    """
    is_symmetric = np.array_equal(entries, entries.T)
    if any(isinstance(parse_label(field), str) for row in rows for field in row.fields[:2]):
        return is_symmetric or not entries.diagonal().any() or np.allclose(entries.sum(axis=0), 1, atol=0.01)
    if len(rows) == 2:
        return False
    pairs = {frozenset(ends) for ends in entries[:, :2].tolist() if ends[0] != ends[1]}
    is_adjacency = bool(np.isin(entries, (0, 1)).all() and not entries[:, 2].all())
    is_matrix = is_symmetric or is_adjacency or not entries.diagonal().any()
    if is_matrix and len(pairs) == 3 and nx.is_connected(nx.Graph(list(map(tuple, pairs)))):
        raise ValueError("its three rows may be a matrix, or edges with weights; add a header that names the columns")
    return is_matrix


def _parse_named_rows(rows: Sequence[Row], separator: str | None, reading: Reading) -> Floats:
    """Parse rows that begin with a name. An empty cell is no edge, and an empty triangle mirrors the other."""
    rows = [Row(row.line, row.fields[1:]) for row in rows]
    values = _parse_numbers(rows, separator, reading)
    entries = np.full((len(rows), len(rows)), np.nan)
    for index, row in enumerate(rows):
        if len(row.fields) > len(rows):
            raise ValueError(f"{row.where} has {len(row.fields)} entries for {len(rows)} names")
        if words := [field for field in row.fields if field not in values and not is_empty(field)]:
            raise ValueError(f"{row.where} has {words[0][:40]!r} in a matrix of numbers")
        entries[index, : len(row.fields)] = [values.get(field, np.nan) for field in row.fields]
    is_missing = np.isnan(entries) | (entries == np.inf)
    upper = np.triu_indices(len(rows), 1)
    if is_missing[upper].all() or is_missing.T[upper].all():
        entries = np.where(is_missing, entries.T, entries)
    return np.where(np.isnan(entries) | (entries == np.inf), 0.0, entries)
