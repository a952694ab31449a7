"""Adjacency matrices in text: numbers alone, below a line of the nodes' names, or with the names beside them too."""

from collections.abc import Sequence
from dataclasses import replace

import networkx as nx
import numpy as np

from decentral.config.text_files import Row
from decentral.config.text_spellings import parse_decimal
from decentral.topology.files.file_graph import FileGraph, parse_label
from decentral.topology.files.matrix_graph import build_matrix_graph
from decentral.topology.stochastic_matrices import Floats

_NO_ENTRY = ("", "-", "na", "n/a", "nan", "inf")
"""Cells, in lower case, by which a matrix with names says that two nodes have no link."""


def parse_matrix(rows: Sequence[Row]) -> FileGraph | None:
    """Parse a square table; return None if the rows are something else, such as a list of edges.

    Raises:
        ValueError: the table has the same names above and beside it, but an entry is no number.
    """
    if any(row.rest for row in rows):
        return None
    if (graph := _parse_numbers(rows)) is not None or len(rows) < 3:
        return graph
    size, header = len(rows) - 1, [_unquote(name) for name in rows[0].fields]
    row_names, names = [_unquote(row.fields[0]) for row in rows[1:]], header[-size:]
    if names == [f"V{number}" for number in range(1, size + 1)] and set(names).isdisjoint(row_names):
        names = row_names  # R names columns so that have no names
    if len(header) == size + 1:  # whose first field, the corner, is empty or a word
        is_table = not header[0].isdigit() and (size > 2 or not header[0])
    else:
        is_table = len(header) == size > 2 and any(len(row.fields) > size for row in rows)
    if is_table and len(set(names)) == size and set(names) == set(row_names):
        by_name = dict(zip(row_names, rows[1:], strict=True))
        return _name_nodes(_parse_named_rows([by_name[name] for name in names]), names)
    if len(header) == len(set(header)) == size and (graph := _parse_numbers(rows[1:])) is not None:
        return _name_nodes(graph, header)
    return None


def _parse_numbers(rows: Sequence[Row]) -> FileGraph | None:
    """Parse a square of numbers; return None for anything else, and for two or three rows that are edges."""
    size = len(rows)
    if size < 2 or any(len(row.fields) != size for row in rows):
        return None
    try:
        entries = np.array([[parse_decimal(field) for field in row.fields] for row in rows])
    except ValueError:
        return None
    return build_matrix_graph(entries) if size > 3 or _is_small_matrix(rows, entries) else None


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


def _parse_named_rows(rows: Sequence[Row]) -> FileGraph:
    """Parse rows that begin with a name. If one triangle is left empty, it mirrors the other."""
    entries = np.full((len(rows), len(rows)), np.nan)
    for index, row in enumerate(rows):
        if any(row.fields[len(rows) + 1 :]):
            raise ValueError(f"{row.where} has {len(row.fields) - 1} entries for {len(rows)} names")
        for column, field in enumerate(row.fields[1 : len(rows) + 1]):
            try:
                entries[index, column] = np.nan if field.lower() in _NO_ENTRY else parse_decimal(field)
            except ValueError as error:
                raise ValueError(f"{row.where} has {field[:40]!r} in a matrix of numbers") from error
    is_empty = np.isnan(entries)
    upper = np.triu_indices(len(rows), 1)
    if is_empty[upper].all() or is_empty.T[upper].all():
        entries = np.where(is_empty, entries.T, entries)
    return build_matrix_graph(np.nan_to_num(entries, nan=0.0, posinf=np.inf, neginf=-np.inf))


def _name_nodes(file_graph: FileGraph, names: Sequence[str]) -> FileGraph:
    labels = dict(enumerate(map(parse_label, names)))
    return replace(file_graph, graph=nx.relabel_nodes(file_graph.graph, labels), lists_nodes=True)


def _unquote(name: str) -> str:
    return name.strip('"')
