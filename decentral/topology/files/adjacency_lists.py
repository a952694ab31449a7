"""Parser of adjacency lists: in each line a node and its neighbors, `i j k ...`."""

import re
from dataclasses import replace

import networkx as nx

from decentral.config.text_encoding import decode
from decentral.config.text_files import Row, read_rows
from decentral.topology.files.file_graph import FileGraph, Label, ListedEdge, build_graph, parse_end, parse_label
from decentral.topology.files.networkx_lists import (
    REMEDY,
    has_adjacency_header,
    has_mappings,
    is_bracketed,
    list_lines,
    split_neighbors,
)

_NO_NEIGHBORS = re.compile(r"^\S+[\t;|, ]0$")


def parse_adjacency_list(content: bytes, directed: bool | None = None) -> FileGraph:
    """Parse an adjacency list. A node that stands alone in its line needs no neighbor.

    Raises:
        ValueError: a line has no labels; or NetworkX has saved names that contain the separator, or a directed graph
            that is not strongly connected.
    """
    text = decode(content)
    lines = list_lines(text)
    is_saved = has_adjacency_header(text)
    if is_saved and any(has_mappings([line]) for line in lines):
        raise ValueError("it is a multiline adjacency list; save it by `write_adjlist`")
    # Without edges, such a list has only a count of 0 after each node, and reads as a star around node 0.
    if is_saved and len(lines) > 1 and all(_NO_NEIGHBORS.search(line) for _, line in lines):
        raise ValueError("it may be a multiline adjacency list without edges; save it as GraphML")
    split = split_neighbors(lines)
    is_complete = split is not None and (is_saved or any(is_bracketed(row[0]) for row in split))
    if split is not None and is_complete:
        labels = [(where, list(map(parse_label, row))) for (where, _), row in zip(lines, split, strict=True)]
    else:
        rows = read_rows(text)
        _check_names(rows, is_saved)
        labels = [(row.where, [parse_end(field, row.where) for field in row.fields if field]) for row in rows]
    nodes = nx.empty_graph(label for _, row in labels for label in row)
    edges: list[ListedEdge] = [(row[0], neighbor, {}, where) for where, row in labels for neighbor in row[1:]]
    if directed is None and is_saved and is_complete and _is_directed(edges, [row[0] for _, row in labels]):
        return _build_directed(edges, nodes)
    return build_graph(edges, directed, nodes, lists_nodes=is_complete)


def _is_directed(edges: list[ListedEdge], order: list[Label]) -> bool:
    """Return whether a list that NetworkX has saved has one-way edges; `order` has the node of each line.

    Of an undirected graph, NetworkX lists each edge once, in the first of its two nodes' lines.
    """
    lines = {node: number for number, node in enumerate(order)}
    pairs = {(i, j) for i, j, *_ in edges}
    return any(lines[j] < lines[i] for i, j in pairs) and any((j, i) not in pairs for i, j in pairs)


def _build_directed(edges: list[ListedEdge], nodes: nx.Graph) -> FileGraph:
    found = build_graph(edges, True, nodes, lists_nodes=True)
    option = "use `directed: false` for both directions"
    if not nx.is_strongly_connected(found.graph):
        raise ValueError(f"NetworkX has saved a directed graph, in which not every node reaches every other; {option}")
    return replace(found, direction_note=f", as NetworkX has saved it: a node sends to those in its line; {option}")


def _check_names(rows: list[Row], is_saved: bool) -> None:
    """Refuse a list of names that NetworkX has saved, in which not every node begins one line."""
    has_names = any(isinstance(parse_label(field), str) for row in rows for field in row.fields)
    if is_saved and has_names and any(len(row.fields) > 1 for row in rows):
        raise ValueError(f"not every name begins one line, so some contain the separator; {REMEDY}")
