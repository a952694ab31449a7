"""Parser of edges in text: lists, tables with a header, and adjacency matrices. Only literals are evaluated."""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

import networkx as nx

from decentral.config.text_encoding import decode
from decentral.config.text_files import Row, read_rows
from decentral.config.text_spellings import parse_decimal
from decentral.topology.files.adjacency_lists import parse_adjacency_list
from decentral.topology.files.file_graph import (
    USED_ATTRIBUTES,
    FileGraph,
    ListedEdge,
    build_graph,
    format_names,
    has_odd_labels,
    parse_end,
    parse_label,
    resolve_directed,
)
from decentral.topology.files.networkx_lists import (
    REMEDY,
    has_adjacency_header,
    has_mappings,
    is_bracketed,
    list_lines,
    parse_mapping,
    split_edges,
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

_IF_NAMES = f"; if that is part of a name, {REMEDY}"


def parse_edges(content: bytes, directed: bool | None = None) -> FileGraph:
    """Parse a text with an edge in each line, as `i j`, `i j weight` or `i j {'weight': w}`, or an adjacency matrix.

    A header may name the columns. A column `type` may contain `directed` or `undirected`, the same in all rows.
    Titles may stand above the table, and the numbers of nodes and edges may come first.

    Names may contain signs that separate columns elsewhere, as in `Paris,+France Lyon,+France 4`. So a text that is no
    table of edges is split at each other separator too, and read so if that gives a connected graph. For a text that
    is both, see `_choose_reading`.
    """
    text = decode(content)
    lines = list_lines(text)
    if has_adjacency_header(text) and not has_mappings(lines):
        return parse_adjacency_list(content, directed)
    has_empty_corner = text.startswith("\t")  # as a matrix with names has
    if not has_empty_corner and (edges := _split_as_saved(lines)) is not None:
        return build_graph(edges, directed)
    other_readings = (build_graph(edges, directed) for edges in split_edges(lines) if _has_signs_in_names(edges))
    try:
        table = _parse_table(text, directed)
    except ValueError:
        if (other := next(filter(_is_usable, other_readings), None)) is None:
            raise
        return other
    is_doubtful = has_odd_labels(table) or (table.unused and not _is_usable(table))  # a title may be an edge
    if is_doubtful:
        return next(filter(_is_usable, other_readings), table)
    has_separators = any(re.search(r"[\s,;|]", str(node)) for node in table.graph)
    return _choose_reading(table, text, directed) if has_separators and not has_empty_corner else table


def _choose_reading(table: FileGraph, text: str, directed: bool | None) -> FileGraph:
    """Return a table's graph, or that of another separator: `a,1 a,2` joins `a` and `1 a`, or `a,1` and `a,2`.

    The wrong separator cuts names apart, so that no name occurs as both a source and a target.

    Raises:
        ValueError: two separators give different connected graphs, and nothing speaks for either.
    """
    for edges in filter(_has_signs_in_names, split_edges(list_lines(text))):
        other = build_graph(edges, True)
        if not _is_usable(other):
            continue
        arcs = _parse_table(text, True).graph
        if _has_relay(other.graph) and not _has_relay(arcs):
            return build_graph(edges, directed)
        is_worse = other.repeated or (_has_relay(arcs) and not _has_relay(other.graph))
        if _is_usable(table) and not is_worse and _number_edges(other.graph) != _number_edges(arcs):
            first, second = (" and ".join(map(repr, list(graph)[:2])) for graph in (arcs, other.graph))
            raise ValueError(f"{edges[0][3]} may join {first[:40]}, or {second[:40]}; add a header, or {REMEDY}")
    return table


def _has_relay(arcs: nx.Graph) -> bool:
    """Return whether a node is the source of one edge and the target of another."""
    return not {i for i, _ in arcs.edges}.isdisjoint(j for _, j in arcs.edges)


def _number_edges(graph: nx.Graph) -> set[tuple[int, int]]:
    return set(nx.convert_node_labels_to_integers(graph).edges)


def _split_as_saved(lines: list[tuple[str, str]]) -> list[ListedEdge] | None:
    """Return the edges of lines that show that NetworkX has saved them: by their mappings, or by their labels."""
    if not any(sign in line for _, line in lines for sign in "({#"):
        return None
    is_pasted = len(lines) == 1 and "), (" in lines[0][1]  # two edges, `(0, 1), (1, 2)`
    for edges in () if is_pasted else split_edges(lines):
        has_header = {_resolve_name(str(end)) for end in edges[0][:2]} == {"source", "target"}
        # In `(0, 1) 0.5`, the tuple is an edge; in `0 1#x`, a comment begins.
        has_tuples = any(is_bracketed(j) or (is_bracketed(i) and not _is_numeric(str(j))) for i, j, *_ in edges)
        has_hashes = any(re.match(r"\S*[^\d\s]#|[^\W\d]\S*#", str(end)) for edge in edges for end in edge[:2])
        if has_mappings(lines) or ((has_tuples or has_hashes) and not has_header):
            return edges
    return None


def _has_signs_in_names(edges: Sequence[ListedEdge]) -> bool:
    return any(re.search(r"[,;|]", str(end)) for edge in edges for end in edge[:2])


def _is_usable(found: FileGraph) -> bool:
    graph = found.graph
    return len(graph) > 0 and not has_odd_labels(found) and nx.is_connected(graph.to_undirected(as_view=True))


def _parse_table(text: str, directed: bool | None) -> FileGraph:
    text, has_arrows = replace_arrows(unwrap_tuples(text))
    titles, rows = _split_off_titles(read_rows(text))
    counts, rows = _split_off_counts(rows)
    file_graph = None if rows and _is_header(rows[0], rows) else parse_matrix(rows)
    if file_graph is None:
        file_graph = _parse_rows(rows, directed, has_arrows)
    _check_counts(counts, file_graph.graph, len(rows))
    return replace(file_graph, unused=(*format_names("title", titles), *file_graph.unused))


def _split_off_titles(rows: list[Row]) -> tuple[list[str], list[Row]]:
    """Return the texts above a table, and its rows. A title stands above the header, or is one cell with words."""
    texts = [[field for field in row.fields if field] for row in rows[:MAX_TITLES]]
    above_header = next((index for index, row in enumerate(rows[:MAX_TITLES]) if _is_header(row, rows)), 0)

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
    return replace(build_graph(edges, None), direction_note=note, direction_doubt="", is_ambiguous=True)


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
    if _is_header(first, rows):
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
            if ends[0] != ends[1] and ends[1] in numbers and len(rest[0].fields) == 2:
                raise ValueError(
                    f"{first.where} may be the edge {ends[0]}-{ends[1]}, or count {ends[0]} nodes and {ends[1]} edges; "
                    "move an edge to the end, or put `#` before counts"
                )
            return plain, rest, (f"line of {ends[0]} nodes and {ends[1]} edges",)
    return plain, rows, ()


def _is_header(row: Row, rows: Sequence[Row]) -> bool:
    """Return whether a row names the columns. `u v` is an edge if it is alone, or if `u` or `v` recurs.

    Raises:
        ValueError: the row is `source target`, the usual header, and one of these words is also a node.
    """
    names = {_resolve_name(field): column for column, field in enumerate(row.fields)}
    if not {"source", "target"} <= names.keys():
        return False
    if len(rows) > 2 and set(row.fields[1:]) == {other.fields[0] for other in rows[1:]}:  # the names of a matrix
        return False
    columns = (names["source"], names["target"])
    words = {row.fields[column] for column in columns}
    others = (other.fields for other in rows if other.fields != row.fields and len(other.fields) > max(columns))
    is_reused = any(fields[column] in words for fields in others for column in columns)
    is_usual = row.fields == ["source", "target"]
    if is_usual and is_reused:
        raise ValueError(
            f"{row.where} may be a header or an edge, since `source` or `target` is also a node; begin the file with "
            "the header `from to`, and delete that line unless it is an edge"
        )
    return is_usual or not ((is_reused or len(rows) == 1) and all(map(_is_numeric, row.fields[2:])))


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
    has_more = any(fields[len(columns) :]) or (row.rest == "{}" and len(fields) > 2)
    if has_more:
        raise ValueError(f"{where} has {' '.join(fields[2:])[:40]!r} after the edge{_IF_NAMES}")
    for end in ("source", "target"):
        if not named[end]:
            raise ValueError(f"{where} has no {end}: its cell is empty")
    weight = named.get("weight", "")
    data = parse_mapping(row.rest, where) if row.rest else {}
    data |= {name: cell for name, cell in named.items() if cell and _is_attribute(name)}
    if weight:
        data["weight"] = _parse_weight(weight, where)
    return parse_end(named["source"], where), parse_end(named["target"], where), data, where


def _parse_weight(text: str, where: str) -> float:
    try:
        return parse_decimal(text)
    except ValueError as error:
        raise ValueError(f"{where} has {text[:40]!r} after the edge{_IF_NAMES}") from error
