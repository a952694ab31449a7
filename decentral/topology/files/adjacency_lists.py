"""Adjacency lists: in each line a node and its neighbors, `i j k ...`. `config.text_layout` splits their lines."""

import re
from dataclasses import replace

import networkx as nx

from decentral.config.text_encoding import decode
from decentral.config.text_layout import SEPARATORS, Row, split_table
from decentral.topology.files.file_graph import FileGraph, ListedEdge, Reading, build_graph, parse_end, parse_label
from decentral.topology.files.python_lists import REMEDY, list_lines, mask, unmask

_HEADER = re.compile(r"#.*\r?\n# GMT .*\r?\n#")
_NO_NEIGHBORS = re.compile(r"\S+[\t;|, ]0")


def is_saved_adjacency_list(text: str) -> bool:
    """Return whether a text begins with the three comments that NetworkX writes above an adjacency list."""
    return bool(_HEADER.match(text)) and not all(line.endswith("}") for line in list_lines(text))


def parse_adjacency_list(content: bytes, reading: Reading) -> FileGraph:
    """Parse an adjacency list. A node that stands alone in its line needs no neighbor.

    Raises:
        ValueError: a line has no labels; or NetworkX has saved names that contain the separator, or a directed graph
            that is not strongly connected.
    """
    text = decode(content)
    is_saved = is_saved_adjacency_list(text)
    lines = list_lines(text)
    # Without edges, such a list has only a count of 0 after each node, and reads as a star around node 0.
    has_counts = len(lines) > 1 and all(map(_NO_NEIGHBORS.fullmatch, lines))
    if is_saved and (has_counts or any(line.endswith("}") for line in lines)):
        raise ValueError("it looks like a multiline adjacency list; save it by `write_adjlist`, or as GraphML")
    rows = _split_saved(mask(text)) if is_saved else split_table(mask(text), has_comments=True).rows
    names = {field for row in rows for field in row.fields if field}
    reading.check_size(len(names), sum(len(row.fields) - 1 for row in rows))
    labels = [(row.where, [parse_end(unmask(field), row.where) for field in row.fields if field]) for row in rows]
    nodes = nx.empty_graph(label for _, row in labels for label in row)
    edges: list[ListedEdge] = [(row[0], neighbor, {}, where) for where, row in labels for neighbor in row[1:]]
    is_complete = is_saved and _lists_each_node(rows)
    line_of = {row[0]: number for number, (_, row) in enumerate(labels)}
    pairs = {(i, j) for i, j, *_ in edges}
    # Of an undirected graph, NetworkX lists each edge once, in the first of its two nodes' lines.
    has_way_back = is_complete and any(line_of[j] < line_of[i] for i, j in pairs)
    if reading.directed is None and has_way_back and any((j, i) not in pairs for i, j in pairs):
        return _build_directed(edges, nodes)
    return build_graph(edges, reading.directed, nodes, lists_nodes=is_complete)


def _split_saved(text: str) -> list[Row]:
    """Split a list that NetworkX has saved at the separator by which each node begins one line."""
    for separator in (*(sign for sign in SEPARATORS if sign in text), None):
        rows = split_table(text, separator=separator, has_comments=True).rows
        if _lists_each_node(rows) and any(len(row.fields) > 1 for row in rows):
            return rows
    rows = split_table(text, has_comments=True).rows
    has_names = any(isinstance(parse_label(field), str) for row in rows for field in row.fields)
    if has_names and any(len(row.fields) > 1 for row in rows):
        raise ValueError(f"not every name begins one line, so some contain the separator; {REMEDY}")
    return rows


def _lists_each_node(rows: list[Row]) -> bool:
    heads = {row.fields[0] for row in rows}
    return len(heads) == len(rows) and all(heads.issuperset(row.fields) for row in rows)


def _build_directed(edges: list[ListedEdge], nodes: nx.Graph) -> FileGraph:
    found = build_graph(edges, True, nodes, lists_nodes=True)
    option = "use `directed: false` for both directions"
    if not nx.is_strongly_connected(found.graph):
        raise ValueError(f"NetworkX has saved a directed graph, in which not every node reaches every other; {option}")
    return replace(found, direction_note=f", as NetworkX has saved it: a node sends to those in its line; {option}")
