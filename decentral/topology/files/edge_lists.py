"""Parser of edges in text: lists, tables with a header, and adjacency matrices. Only literals are evaluated."""

import re
from ast import literal_eval
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Any

import networkx as nx

from decentral.config.text_encoding import decode
from decentral.config.text_files import Row, read_rows
from decentral.config.text_spellings import parse_decimal
from decentral.topology.files.file_graph import (
    USED_ATTRIBUTES,
    FileGraph,
    Label,
    ListedEdge,
    build_graph,
    format_names,
    parse_label,
    resolve_directed,
)
from decentral.topology.files.pasted_edges import replace_arrows, unwrap_tuples
from decentral.topology.files.text_matrices import parse_matrix

COLUMN_NAMES = {
    "source": ("source", "from", "src", "u", "i", "node1", "start", "sender", "tail"),
    "target": ("target", "to", "dst", "dest", "destination", "v", "j", "node2", "end", "receiver", "head"),
    "weight": ("weight", "w"),
}
"""Names of columns in tables of edges, in lower case and without signs between letters."""

MAX_TITLES = 10
"""Rows among which the header is searched for."""

_NAME = re.compile(r"[^\W_].*|_.*\w.*|[-+]?[.\d].*")


def parse_edges(content: bytes, directed: bool | None = None) -> FileGraph:
    """Parse a text with an edge in each line, as `i j`, `i j weight` or `i j {'weight': w}`, or an adjacency matrix.

    A header may name the columns. A column `type` may contain `directed` or `undirected`, the same in all rows.
    Titles may stand above the table, and the numbers of nodes and edges may come first.
    """
    text, has_arrows = replace_arrows(unwrap_tuples(decode(content)))
    titles, rows = _split_off_titles(read_rows(text))
    counts, rows = _split_off_counts(rows)
    file_graph = None if rows and _is_header(rows[0]) else parse_matrix(rows)
    if file_graph is None:
        file_graph = _parse_rows(rows, directed, has_arrows)
    _check_counts(counts, file_graph.graph, len(rows))
    return replace(file_graph, unused=(*format_names("title", titles), *file_graph.unused))


def _split_off_titles(rows: list[Row]) -> tuple[list[str], list[Row]]:
    """Return the texts above a table, and its rows. A title stands above the header, or is one cell with words."""
    texts = [[field for field in row.fields if field] for row in rows[:MAX_TITLES]]
    above_header = next((index for index, row in enumerate(rows[:MAX_TITLES]) if _is_header(row)), 0)

    def is_title(index: int) -> bool:
        text = " ".join(texts[index])
        is_placed = index < above_header or (len(texts[index]) == 1 and " " in text and index < len(rows) - 1)
        return is_placed and any(map(str.isalpha, text))

    start = len(list(takewhile(is_title, range(len(texts)))))
    return [" ".join(fields) for fields in texts[:start]], rows[start:]


def _parse_rows(rows: list[Row], directed: bool | None, has_arrows: bool) -> FileGraph:
    columns, rows, notes = _find_columns(rows)
    types = {row.fields[columns.index("type")].lower() for row in rows if _has_type(row, columns)}
    declares_direction = bool(types) and types <= {"directed", "undirected"}
    if declares_direction:
        if len(types) > 1:
            raise ValueError("its column `type` has both directed and undirected")
        directed = resolve_directed("directed" in types, directed)
    edges = [_parse_edge(row, columns) for row in rows]
    if has_arrows and directed is None:
        return _resolve_arrows(edges)
    found = build_graph(edges, directed)
    return replace(
        found,
        direction_note="" if declares_direction else found.direction_note,
        unused=notes,
        columns=tuple(name for name in columns if _is_attribute(name) or (name == "type" and not types)),
    )


def _is_attribute(column: str) -> bool:
    return column not in ("", "type") and column.lower() not in USED_ATTRIBUTES


def _resolve_arrows(edges: Sequence[ListedEdge]) -> FileGraph:
    """Build the graph of edges such as `0 -> 1`: directed, unless some node could not reach another then."""
    directed = build_graph(edges, True)
    if nx.is_strongly_connected(directed.graph):
        return replace(directed, direction_note=f"{directed.direction_note}; use `directed: false` for both directions")
    note = ", since along its arrows not every node reaches every other"
    return replace(build_graph(edges, None), direction_note=note, is_ambiguous=True)


def _has_type(row: Row, columns: Sequence[str]) -> bool:
    return "type" in columns and len(row.fields) > columns.index("type") and bool(row.fields[columns.index("type")])


def _split_off_counts(rows: list[Row]) -> tuple[list[int], list[Row]]:
    """Return the numbers that stand alone in the first line or two, and the other rows."""
    counts = []
    for row in rows[: min(2, len(rows) - 1)]:
        if any(row.fields[1:]) or not isinstance(count := parse_label(row.fields[0]), int):
            break
        counts.append(count)
    return counts, rows[len(counts) :]


def _check_counts(counts: Sequence[int], graph: nx.Graph, lines: int) -> None:
    """Raise ValueError unless the counts are of nodes, of edges, or of both in this order."""
    edges = (lines, graph.number_of_edges())
    if list(counts) in ([], [len(graph)], *([count] for count in edges), *([len(graph), count] for count in edges)):
        return
    raise ValueError(
        f"it begins with the count {' and '.join(map(str, counts))}, but has {lines:,} edges between {len(graph):,} "
        "nodes; correct the count, or add the missing edges"
    )


def _find_columns(rows: list[Row]) -> tuple[list[str], list[Row], tuple[str, ...]]:
    """Return the names of the columns, the rows below their header, and a note on a line that is neither."""
    plain = ["source", "target", "weight"]
    if not rows:
        return plain, rows, ()
    first, rest = rows[0], rows[1:]
    if _is_header(first):
        header = [_resolve_name(field) for field in first.fields]
        if repeated := [name for name, number in Counter(header).items() if name in COLUMN_NAMES and number > 1]:
            raise ValueError(f"its header has two columns for the {repeated[0]}: {','.join(first.fields)[:60]!r}")
        return header, rest, ()
    numbers = {label for row in rest for label in map(parse_label, row.fields[:2])}
    if numbers and all(isinstance(label, int) for label in numbers):
        ends = [parse_label(field) for field in first.fields[:2]]
        if len(ends) == 2 and all(isinstance(end, str) and not _is_numeric(end) for end in ends):
            return plain, rest, (f"header {' '.join(first.fields)[:40]}",)
        is_like_an_edge = set(ends) <= numbers and ends[0] != ends[-1] and len(rest[0].fields) == 2
        if len(first.fields) == 2 and ends == [len(numbers), len(rest)] and not is_like_an_edge:
            return plain, rest, (f"line of {ends[0]} nodes and {ends[1]} edges",)
    return plain, rows, ()


def _is_header(row: Row) -> bool:
    return {"source", "target"} <= set(map(_resolve_name, row.fields))


def _resolve_name(field: str) -> str:
    """Return `source`, `target` or `weight` for the other names of these columns, and other names as they are."""
    plain = re.sub(r"[\W_]", "", field.lower())
    return next(
        (name for name, others in COLUMN_NAMES.items() if plain in others), "type" if plain == "type" else field
    )


def _is_numeric(text: str) -> bool:
    try:
        parse_decimal(text)
    except ValueError:
        return False
    return True


def _parse_edge(row: Row, columns: Sequence[str]) -> ListedEdge:
    where, fields = row.where, row.fields
    shown = " ".join(fields)[:40]
    named = dict(zip(columns, fields, strict=False))
    if len(fields) < 2 or "source" not in named or "target" not in named:
        raise ValueError(f"{where} has only {shown!r}")
    if len(fields) > len(columns) and any(fields[len(columns) :]):
        raise ValueError(f"{where} has {' '.join(fields[2:])[:40]!r} after the edge")
    for end in ("source", "target"):
        if not named[end]:
            raise ValueError(f"{where} has no {end}: its cell is empty")
    weight = named.get("weight", "")
    data = _parse_data(row.rest, where) if row.rest else {}
    data |= {name: cell for name, cell in named.items() if cell and _is_attribute(name)}
    if weight:
        data["weight"] = _parse_weight(weight, where)
    return _parse_end(named["source"], where), _parse_end(named["target"], where), data, where


def _parse_end(text: str, where: str) -> Label:
    if not _NAME.fullmatch(text) or "->" in text:
        raise ValueError(f"{where}: {text[:40]!r} is neither a number nor a name of a node")
    return parse_label(text)


def _parse_data(text: str, where: str) -> dict[str, Any]:
    try:
        data = literal_eval(text)
    except Exception as error:
        raise ValueError(f"{where} has {text[:40]!r} after the edge") from error
    if not (isinstance(data, dict) and all(isinstance(key, str) for key in data)):
        raise ValueError(f"{where} has {text[:40]!r} after the edge, not a mapping by names")
    return data


def _parse_weight(text: str, where: str) -> float:
    try:
        return parse_decimal(text)
    except ValueError as error:
        raise ValueError(f"{where} has {text[:40]!r} after the edge") from error


def parse_adjacency_list(content: bytes, directed: bool | None = None) -> FileGraph:
    """Parse lines of a node and its neighbors, `i j k ...`."""
    edges: list[ListedEdge] = []
    for row in read_rows(decode(content)):
        node, *neighbors = (_parse_end(field, row.where) for field in row.fields)
        edges += [(node, neighbor, {}, row.where) for neighbor in neighbors]
    return build_graph(edges, directed)
