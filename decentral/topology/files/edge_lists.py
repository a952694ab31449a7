"""Edges in text: lists, tables with a header, and adjacency matrices. `config.text_layout` splits their lines."""

import csv
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import networkx as nx

from decentral.config.link_tables.cells import Entry, find_decimal_sign, is_amount, is_value
from decentral.config.link_tables.headings import find_roles, names_quantity
from decentral.config.link_tables.names import to_node_name
from decentral.config.link_tables.sheets import is_sentence, list_commented_rows, split_sheet, take_row_of_units
from decentral.config.text_encoding import decode
from decentral.config.text_layout import FIND, SEPARATORS, Cells, Row, remove_margins, split_table
from decentral.config.text_spellings import is_number, parse_number
from decentral.config.units import RATES, TIMES, split_amount
from decentral.topology.files.adjacency_lists import is_saved_adjacency_list, parse_adjacency_list
from decentral.topology.files.file_graph import (
    NOTES,
    USED_ATTRIBUTES,
    FileGraph,
    Label,
    ListedEdge,
    Reading,
    build_graph,
    format_names,
    parse_end,
    parse_label,
    resolve_directed,
)
from decentral.topology.files.python_lists import (
    REMEDY,
    is_mapping,
    list_lines,
    mask,
    parse_mapping,
    replace_arrows,
    unmask,
    unwrap_tuples,
)
from decentral.topology.files.text_matrices import parse_matrix

COLUMN_NAMES = {
    "source": ("source", "u", "i", "node1", "start", "tail"),
    "target": ("target", "v", "j", "node2", "end", "head"),
    "weight": ("weight", "w"),
    "type": ("type",),
}
"""Names of columns beside those of `find_roles`, in lower case and without signs between letters."""

MAX_NOTES = 10
"""Rows at either end of a table that may be titles or remarks."""

SAMPLE_EDGES = 10_000
"""Lines that decide between two separators."""

_PLAIN = ["source", "target", "weight"]


def parse_edges(content: bytes, reading: Reading) -> FileGraph:
    """Parse a text with an edge in each line, as `i j`, `i j weight` or `i j {'weight': w}`, or an adjacency matrix.

    A header may name the columns. A column `type` may contain `directed` or `undirected`, the same in all rows.
    Titles and remarks may stand around the table, and the numbers of nodes and edges may come first.
    """
    text = decode(content)
    if is_saved_adjacency_list(text):
        return parse_adjacency_list(content, reading)
    text, has_arrows = replace_arrows(text)
    text = mask(unwrap_tuples(text))
    cells = split_sheet(text, _choose_separator(list_lines(text)))
    rows = cells.rows if text.isascii() else [Row(row.line, list(map(unmask, row.fields))) for row in cells.rows]
    titles, rows = _split_off_notes(rows)
    counts, rows = _split_off_counts(remove_margins(rows))
    has_header = bool(rows) and _has_roles(rows[0], rows)
    found = None if has_header else parse_matrix(rows, cells.separator, reading)
    if found is None:
        found = _parse_rows(cells._replace(rows=rows), reading, has_arrows)
    _check_counts(counts, found.graph, len(rows))
    found.graph.graph[NOTES] = [*titles, *map(unmask, cells.comments)]
    return replace(found, unused=(*format_names("title", titles), *found.unused))


def _choose_separator(lines: list[str]) -> str | None:
    """Return the separator of a list whose names contain another, as Rocketfuel's `Ulm,+DE7 Linz,+AT2 3`; else `FIND`.

    The wrong one cuts names apart. The graph then falls apart, or no name occurs as both a source and a target.

    Raises:
        ValueError: two separators give different connected graphs, and nothing speaks for either.
    """
    sample = "\n".join(lines[:SAMPLE_EDGES])
    signs = [sign for sign in (*SEPARATORS, " ") if sign in sample]
    readings = {sign: pairs for sign in signs if len(signs) > 1 and (pairs := _list_pairs(sample, sign))}
    scores = {sign: _score(pairs) for sign, pairs in readings.items()}
    best = [sign for sign in readings if scores[sign] == max(scores.values())]
    if len(best) > 1 and scores[best[0]][0] and len({_number_pairs(readings[sign]) for sign in best}) > 1:
        first, second = (unmask(" and ".join(f"'{end}'" for end in readings[sign][0]))[:40] for sign in best[:2])
        raise ValueError(f"its first edge may join {first}, or {second}; add a header, or {REMEDY}")
    if not best or not any(scores[best[0]][:2]):
        return FIND
    return None if best[0] == " " else best[0]


def _list_pairs(text: str, sign: str) -> list[tuple[Label, Label]]:
    """Return the ends of the edges, if a sign splits each line into two labels and perhaps their data."""
    with suppress(csv.Error):
        rows = [
            row.fields for row in split_table(text, separator=None if sign == " " else sign, has_comments=True).rows
        ]
        if all(map(_is_plain_edge, rows)):
            return [(parse_label(fields[0]), parse_label(fields[1])) for fields in rows]
    return []


def _is_plain_edge(fields: Sequence[str]) -> bool:
    has_ends = len(fields) in (2, 3) and all(end and end[-1] not in ",;|" and not is_mapping(end) for end in fields[:2])
    return has_ends and all(is_number(field) or is_mapping(field) for field in fields[2:])


def _score(pairs: Sequence[tuple[Label, Label]]) -> tuple[bool, bool, bool]:
    """Return whether edges are a connected graph, a node relays, and no edge is repeated."""
    graph = nx.Graph(pairs)
    is_usable = nx.is_connected(graph) and len({type(node) for node in graph}) == 1
    return is_usable, not {i for i, _ in pairs}.isdisjoint(j for _, j in pairs), len(set(pairs)) == len(pairs)


def _number_pairs(pairs: Sequence[tuple[Label, Label]]) -> frozenset[tuple[int, int]]:
    return frozenset(nx.convert_node_labels_to_integers(nx.DiGraph(pairs)).edges)


def _split_off_notes(rows: list[Row]) -> tuple[list[str], list[Row]]:
    """Return the titles above a table and the remarks below it, and its rows."""
    top = rows[:MAX_NOTES]
    start = next((index for index, row in enumerate(top) if _has_roles(row, rows[index:], rows)), None)
    if start is None or not all(_is_note(row, rows, width=0) for row in top[:start]):
        width = Counter(len(row.fields) for row in rows[: 4 * MAX_NOTES]).most_common(1)[0][0] if rows else 0
        start = next((index for index, row in enumerate(top) if not _is_note(row, rows, width)), 0)
    end = len(rows)
    while end > max(start + 1, len(rows) - MAX_NOTES) and _is_note(rows[end - 1], rows, len(rows[start].fields)):
        end -= 1
    return [" ".join(row.fields).strip() for row in (*rows[:start], *rows[end:])], rows[start:end]


def _is_note(row: Row, rows: Sequence[Row], width: int) -> bool:
    """Return whether a row has words, but no node of another row, and is no row of a table of this width."""
    filled = [field for field in row.fields if field]
    if not any(map(str.isalpha, "".join(filled))) or is_value(filled[0]) or "->" in filled[0]:
        return False
    is_row = len(filled) > 1 and len(row.fields) in (width - 1, width, width + 1) and not filled[0].endswith(":")
    # A title such as `Measured by Ann, Bob` may be as wide as a list.
    others = [other for other in rows[len(rows) // 2 : -1][:MAX_NOTES] if other is not row]
    if is_row and not (len(filled) == 2 and others and is_sentence(row) and not any(map(is_sentence, others))):
        return False
    return not _recurs(filled[:2], row, rows)


def _recurs(words: Sequence[str], row: Row, rows: Sequence[Row]) -> bool:
    """Return whether another row has one of these words, unless it repeats the whole row."""
    wanted = set(words)
    return any(not wanted.isdisjoint(other.fields) and other.fields != row.fields for other in rows)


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


def _name_columns(header: Sequence[str]) -> list[str]:
    """Return a header with `source`, `target`, `weight` and `type` in place of the other names of these columns."""
    names = []
    for field in header:
        plain = re.sub(r"[\W_]", "", field.lower())
        names.append(next((name for name, others in COLUMN_NAMES.items() if plain in others), field))
    roles = None if {"source", "target"} <= set(names) else find_roles(names)
    # `server` and `client1` are rather the nodes of a matrix, unless they stand beside a measurement.
    if roles and (_has_measure(names) or not re.search("(?i)client|server", names[roles[0]] + names[roles[1]])):
        names[roles[0]], names[roles[1]] = "source", "target"
    return names


def _has_measure(header: Sequence[str]) -> bool:
    return any(names_quantity(quantity, name) for quantity in (RATES, TIMES) for name in header)


def _has_roles(row: Row, table: Sequence[Row], rows: Sequence[Row] | None = None) -> bool:
    """Return whether the first row of a table names its sources and targets. `u v` is an edge if `u` or `v` recurs.

    Args:
        rows: the table with the rows above it.

    Raises:
        ValueError: the row is `source target`, the usual header, and one of these words is also a node.
    """
    names = _name_columns(row.fields)
    if not {"source", "target"} <= set(names):
        return False
    if len(table) > 2 and set(row.fields[1:]) == {other.fields[0] for other in table[1:]}:  # the names of a matrix
        return False
    columns = (names.index("source"), names.index("target"))
    is_reused = _recurs([row.fields[column] for column in columns], row, rows or table)
    is_usual = row.fields == ["source", "target"]
    if is_usual and is_reused:
        raise ValueError(
            f"{row.where} may be a header or an edge, since `source` or `target` is also a node; begin the file with "
            "the header `from to`, and delete that line unless it is an edge"
        )
    if len(table) > 2 and all(len(other.fields) <= max(columns) for other in table[1:MAX_NOTES]):
        return False  # a title, such as `Links from Oslo to Rome`
    is_like_an_edge = all(is_number(field) or is_mapping(field) for field in row.fields[2:])
    return is_usual or not ((is_reused or len(table) == 1) and is_like_an_edge)


def _find_columns(cells: Cells, reading: Reading) -> tuple[list[str], list[Row], tuple[str, ...]]:
    """Return the names of the columns, the rows below their header, and a note on a line that is neither."""
    if not cells.rows:
        return _PLAIN, [], ()
    first, rest = cells.rows[0], cells.rows[1:]
    if _has_roles(first, cells.rows):
        header, rest = take_row_of_units(first.fields, rest)
        names = _name_columns(header)
        if repeated := [name for name, number in Counter(names).items() if name in _PLAIN and number > 1]:
            raise ValueError(f"its header has two columns for the {repeated[0]}: {','.join(first.fields)[:60]!r}")
        return names, rest, ()
    if _is_other_header(first, rest):
        others = _name_columns(first.fields[2:])
        if _has_measure(others) and not reading.predates_checks:
            return ["source", "target", *others], rest, ()
        return _PLAIN, rest, (f"header {' '.join(first.fields)[:40]}",)
    if note := _describe_counts(first, rest):
        return _PLAIN, rest, (note,)
    for fields in () if reading.predates_checks else list_commented_rows(cells):
        if len(fields) == len(first.fields) > 2 and _name_columns(fields)[:2] == _PLAIN[:2]:
            return _name_columns(fields), cells.rows, ()
    return _PLAIN, cells.rows, ()


def _is_other_header(first: Row, rest: Sequence[Row]) -> bool:
    """Return whether a row has only words, which are no nodes, above a column of numbers."""
    if (
        len(first.fields) < 2
        or not first.fields[0]
        or any(is_amount(cell) or is_mapping(cell) for cell in first.fields)
    ):
        return False
    columns = ([row.fields[index] for row in rest if index < len(row.fields)] for index in range(len(first.fields)))
    return any(column and all(map(is_amount, column)) for column in columns) and not _recurs(
        first.fields[:2], first, rest
    )


def _describe_counts(first: Row, rest: Sequence[Row]) -> str:
    """Return a note if the first row has the numbers of nodes and of edges; raise ValueError if it may be an edge."""
    if len(first.fields) != 2 or parse_label(first.fields[1]) != len(rest):
        return ""
    count = parse_label(first.fields[0])
    nodes = {label for row in rest for label in map(parse_label, row.fields[:2])}
    if count != len(nodes) or not all(isinstance(node, int) for node in nodes):
        return ""
    if count != len(rest) and len(rest) in nodes and len(rest[0].fields) == 2:
        if count in nodes:
            return ""
        raise ValueError(
            f"{first.where} may be the edge {count}-{len(rest)}, or count {count} nodes and {len(rest)} edges; "
            "move an edge to the end, or put `#` before counts"
        )
    return f"line of {count} nodes and {len(rest)} edges"


def _parse_rows(cells: Cells, reading: Reading, has_arrows: bool) -> FileGraph:
    columns, rows, notes = _find_columns(cells, reading)
    source, target = columns.index("source"), columns.index("target")
    ends = {row.fields[column] for row in rows for column in (source, target) if column < len(row.fields)}
    reading.check_size(len(ends), len(rows))
    names = {} if reading.predates_checks else {end: to_node_name(end) for end in ends}
    others = [column for column in range(len(columns)) if column not in (source, target)]
    values = (Entry(row.fields[column], row.where) for column in others for row in rows if column < len(row.fields))
    decimal = find_decimal_sign(values, cells.separator, reading.decimal)
    edges = [_parse_edge(row, columns, decimal, names) for row in rows]
    types = {data.pop("type").lower() for _, _, data, _ in edges if "type" in columns and "type" in data}
    declares_direction = bool(types) and types <= {"directed", "undirected"}
    directed = reading.directed
    if declares_direction:
        if len(types) > 1:
            raise ValueError("its column `type` has both directed and undirected")
        directed = resolve_directed("directed" in types, directed)
    found = _resolve_arrows(edges) if has_arrows and directed is None else build_graph(edges, directed)
    return replace(
        found,
        direction_note="" if declares_direction else found.direction_note,
        unused=notes,
        columns=tuple(name for name in columns if _is_attribute(name) and not (name == "type" and declares_direction)),
    )


def _is_attribute(column: str) -> bool:
    return bool(column) and column.lower() not in USED_ATTRIBUTES


def _resolve_arrows(edges: Sequence[ListedEdge]) -> FileGraph:
    """Build the graph of edges such as `0 -> 1`: directed, unless some node could not reach another then."""
    directed = build_graph(edges, True)
    if nx.is_strongly_connected(directed.graph):
        return replace(directed, direction_note=f"{directed.direction_note}; use `directed: false` for both directions")
    note = ", since along its arrows not every node reaches every other"
    return replace(build_graph(edges, None), direction_note=note, direction_doubt="", is_ambiguous=True)


def _parse_edge(row: Row, columns: Sequence[str], decimal: str, names: Mapping[str, str]) -> ListedEdge:
    """Parse a row, whose ends stand for the nodes that `names` gives for them, or else for themselves."""
    where, fields = row.where, row.fields
    data: dict[str, Any] = {}
    if len(fields) == 3 and columns[2:] in ([], ["weight"]) and fields[2].startswith("{"):
        data, fields = parse_mapping(fields[2], where), fields[:2]
    named = dict(zip(columns, fields, strict=False))
    if len(fields) < 2:
        raise ValueError(f"{where} has only {fields[0][:40]!r}")
    for end in ("source", "target"):
        if not named.get(end):
            raise ValueError(f"{where} has no {end}: its cell is empty")
    weight = named.get("weight", "")
    if any(fields[len(columns) :]) or (weight and not is_number(weight)):
        raise ValueError(
            f"{where} has {' '.join(fields[2:])[:40]!r} after the edge; if that is part of a name, {REMEDY}"
        )
    if weight:
        data["weight"] = parse_number(weight, decimal)
    if columns is not _PLAIN:
        data |= {name: _spell_plainly(cell, decimal) for name, cell in named.items() if cell and _is_attribute(name)}
    source, target = (parse_end(names.get(named[end], named[end]), where) for end in ("source", "target"))
    return source, target, data, where


def _spell_plainly(cell: str, decimal: str) -> str:
    """Return a cell with a decimal point and without thousands, so that it can be read without its table."""
    if (decimal == "," or "," in cell) and is_amount(cell) and (amount := split_amount(cell)):
        return f"{parse_number(amount.number, decimal):.15g}{amount.unit}"
    return cell
