"""Parser of JSON in the format of `networkx.node_link_data`.

Edges name their ends by the nodes' `id`. NetworkX 1 and D3 name them by their positions in the list of nodes,
which `networkx.node_link_graph` takes for further nodes.
"""

import json
from dataclasses import replace
from typing import Any

import networkx as nx

from decentral.config.text_encoding import QUOTES, SPACES, decode
from decentral.topology.files.file_graph import (
    FileGraph,
    ListedEdge,
    Reading,
    build_graph,
    format_names,
    is_number,
    parse_label,
    resolve_directed,
)

_ENDS = ("source", "target")


def parse_node_link(content: bytes, reading: Reading) -> FileGraph:
    """Parse a document with its edges under `edges` or `links`.

    Raises:
        ValueError: it is no such document, or contradicts `directed`.
    """
    document = _parse_json(decode(content))
    if not isinstance(document, dict) or "nodes" not in document or not {"edges", "links"} & document.keys():
        raise ValueError("it is no mapping with `nodes` and `edges` or `links`")
    if (declared := document.get("directed")) not in (None, True, False):
        raise ValueError(f"its `directed` is {str(declared)[:40]!r}, neither true nor false")
    edges_key = "edges" if "edges" in document else "links"
    reading.check_size(len(document["nodes"]), len(document[edges_key]))
    labels = _list_labels(document["nodes"])
    nodes = nx.Graph()
    nodes.graph.update(document["graph"] if isinstance(document.get("graph"), dict) else {})
    nodes.add_nodes_from(zip(labels, document["nodes"], strict=True))
    by_position = edges_key == "links" and _names_positions(document, labels)
    names = dict(enumerate(labels)) if by_position else {label: label for label in labels}
    edges = (_parse_edge(edge, names, f"edge {number}") for number, edge in enumerate(document[edges_key]))
    directed = reading.directed if declared is None else resolve_directed(bool(declared), reading.directed)
    found = build_graph(edges, directed, nodes, lists_nodes=True)
    note = found.direction_note if declared is None else ""
    note += "; its links name the nodes by their positions" if by_position else ""
    unused_keys = document.keys() - {"nodes", edges_key, "directed", "multigraph", "graph"}
    return replace(found, direction_note=note, unused=format_names("key", sorted(unused_keys)))


def _parse_json(text: str) -> Any:
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        plain = text.translate(SPACES | QUOTES)  # as copied from a page
        if plain == text:
            raise
        return json.loads(plain)


def _list_labels(nodes: list[dict[str, Any]]) -> list[Any]:
    """Return the nodes' ids, or their positions if none has one."""
    if all(isinstance(node, dict) and "id" not in node for node in nodes):
        return list(range(len(nodes)))
    labels = [_parse_id(node["id"]) for node in nodes]
    if len(set(labels)) < len({repr(node["id"]) for node in nodes}):
        raise ValueError('two nodes have ids that differ only in their spelling, as 1 and "1" do; rename one')
    return labels


def _names_positions(document: dict[str, Any], labels: list[Any]) -> bool:
    """Return whether all ends are positions, and cannot be ids. Up to 1.9, NetworkX wrote `graph` as a list."""
    ends = [edge[key] for edge in document["links"] for key in _ENDS]
    if labels == list(range(len(labels))) or not all(is_number(end) and 0 <= end < len(labels) for end in ends):
        return False
    return isinstance(document.get("graph"), list) or not set(ends) <= set(labels)


def _parse_edge(edge: dict[str, Any], names: dict[Any, Any], where: str) -> ListedEdge:
    i, j = (_parse_id(edge[key]) for key in _ENDS)
    for end in (i, j):
        if end not in names:
            raise ValueError(f"{where} names the node {str(end)[:40]!r}, which is not among the nodes")
    return names[i], names[j], {key: value for key, value in edge.items() if key not in (*_ENDS, "key", "id")}, where


def _parse_id(label: Any) -> Any:
    if isinstance(label, dict) or label is None:
        raise ValueError(f"a node's id is {str(label)[:40]}")
    if isinstance(label, list):
        return str(_to_tuple(label))
    return parse_label(label) if isinstance(label, str) else label


def _to_tuple(value: Any) -> Any:
    return tuple(map(_to_tuple, value)) if isinstance(value, list) else value
