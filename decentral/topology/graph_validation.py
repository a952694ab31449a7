"""Validation of graphs from users and files: the nodes are 0..n-1, all are connected, and the weights are valid.

A directed edge i -> j lets i send to j.
"""

from collections.abc import Iterable, Sequence
from math import isfinite
from numbers import Integral, Real
from operator import itemgetter
from typing import Any

import networkx as nx

from decentral.errors import ConfigError
from decentral.topology.edge_links import DOUBT, FAULT, LINK_ATTRIBUTES

MAX_NODES, MAX_EDGES = 1_000_000, 5_000_000
"""Of any graph; NetworkX takes gigabytes for so many."""


def check_size(nodes: int, edges: int) -> None:
    """Raise ValueError if a graph would be too large; call it before the graph is built."""
    for count, most, noun in ((nodes, MAX_NODES, "nodes"), (edges, MAX_EDGES, "edges")):
        if count > most:
            raise ValueError(
                f"the graph has {count:,} {noun}; at most {most:,} are allowed: take a smaller or sparser graph"
            )


def validate_graph(graph: object, nodes: int, source: str) -> nx.Graph:
    """Return a frozen copy with the nodes 0..nodes-1 in order.

    Of attributes it keeps the edges' `weight`, `rate` and `latency`, and the nodes' `pos` and `name`. Self-loops are
    kept; `pos` is kept if every node has two finite numbers.

    Args:
        graph: the result of a `build(nodes)`, or the content of a file.
        nodes: required number of nodes.
        source: the file's name, for errors.

    Raises:
        ConfigError: not a simple graph on exactly these nodes, not connected (if directed: strongly), too large, or an
            edge's weight is negative or not a finite number.
    """
    checked = _check_simple(graph, source)
    _check_nodes(checked, nodes, source)
    _check_weights(checked, source)
    _check_connected(checked, source)
    return nx.freeze(_normalize_graph(checked))


def validate_turn(graph: object, nodes: int, source: str) -> nx.Graph:
    """Validate one turn's graph in the same way; it need not be connected or list all nodes.

    Args:
        graph: a graph, or edges as (i, j) or (i, j, weight), which are undirected.

    Raises:
        ConfigError: as in `validate_graph`.
    """
    given = graph if isinstance(graph, nx.Graph) else _build_turn_graph(graph, source)
    turn = _check_simple(given, source).copy()
    turn.add_nodes_from(range(nodes))
    _check_nodes(turn, nodes, source)
    _check_weights(turn, source)
    return nx.freeze(_normalize_graph(turn))


def _build_turn_graph(edges: object, source: str) -> nx.Graph:
    turn, requirement = nx.Graph(), "a networkx graph, or edges as (i, j) or (i, j, weight), is required"
    if not isinstance(edges, Iterable):
        raise ConfigError(f"{source} is a {type(edges).__name__}; {requirement}")
    for edge in edges:
        if not isinstance(edge, Sequence) or len(edge) not in (2, 3):
            raise ConfigError(f"{source} has the edge {_format_value(edge)}; {requirement}")
        data = {"weight": edge[2]} if len(edge) == 3 else {}
        if turn.has_edge(edge[0], edge[1]) and turn.edges[edge[0], edge[1]] != data:
            raise ConfigError(
                f"{source} has the edge {edge[0]}-{edge[1]} twice with different weights; give each once, or a "
                "networkx.DiGraph if the two directions differ"
            )
        turn.add_edge(edge[0], edge[1], **data)
    return turn


def _check_simple(graph: object, source: str) -> nx.Graph:
    requirement = "a simple networkx.Graph or DiGraph is required"
    if not isinstance(graph, nx.Graph):
        raise ConfigError(f"{source} {_verb(source)} a {type(graph).__name__}; {requirement}")
    if graph.is_multigraph():
        raise ConfigError(f"{source} {_verb(source)} a multigraph; {requirement}: wrap it in networkx.Graph(...)")
    edges = graph.number_of_edges()
    if edges > MAX_EDGES:
        raise ConfigError(f"{source} {_verb(source)} {edges:,} edges; at most {MAX_EDGES:,} are allowed")
    return graph


def _check_nodes(graph: nx.Graph, nodes: int, source: str) -> None:
    if source.endswith(".py"):
        requirement = "build(nodes) must return"
    elif "." in source:
        requirement = "the file must hold"
    else:
        requirement = "it must hold"
    if len(graph) != nodes:
        remedy = f", or set `nodes={len(graph)}` (`-s nodes={len(graph)}`; in a script, the number of ranks)"
        raise ConfigError(
            f"{source} {_verb(source)} {len(graph)} nodes for nodes={nodes}; {requirement} exactly {nodes}"
            f"{remedy if len(graph) and not source.endswith('.py') else ''}"
        )
    for label in graph:
        if not isinstance(label, Integral) or isinstance(label, bool) or int(label) not in range(nodes):
            raise ConfigError(
                f"{source} {_verb(source)} a node labeled {_format_value(label)} for nodes={nodes}; {requirement} "
                "exactly the nodes 0..nodes-1, as integers"
            )


def _check_weights(graph: nx.Graph, source: str) -> None:
    for i, j, weight in graph.edges(data="weight"):
        number = isinstance(weight, Real) and not isinstance(weight, bool)
        if weight is not None and not (number and isfinite(weight) and weight >= 0):
            raise ConfigError(
                f"edge {i}-{j} of {source} has weight {_format_value(weight)}; required: a finite number, 0 or more"
            )


def _check_connected(graph: nx.Graph, source: str) -> None:
    components = nx.strongly_connected_components if graph.is_directed() else nx.connected_components
    parts = sorted(components(graph), key=len)
    if len(parts) > 1:
        strongly = " strongly" if graph.is_directed() else ""
        raise ConfigError(
            f"{source} {_verb(source)} a graph that is not{strongly} connected: {len(parts)}{strongly and ' strong'} "
            f"components, the smallest of {len(parts[0])} node(s) with node {min(parts[0])}; every node must reach "
            "every other: add edges between the components"
        )


def _normalize_graph(graph: nx.Graph) -> nx.Graph:
    directed = graph.is_directed()
    plain = nx.empty_graph(len(graph), create_using=nx.DiGraph if directed else nx.Graph)
    edges = ((int(i), int(j), data) for i, j, data in graph.edges(data=True))
    oriented = (edge if directed else (*sorted(edge[:2]), edge[2]) for edge in edges)
    for i, j, data in sorted(oriented, key=itemgetter(0, 1)):
        weight = {} if data.get("weight") is None else {"weight": float(data["weight"])}
        plain.add_edge(i, j, **weight, **{key: data[key] for key in LINK_ATTRIBUTES if key in data})
    plain.graph.update({key: graph.graph[key] for key in (FAULT, DOUBT) if key in graph.graph})
    nx.set_node_attributes(plain, _positions(graph), "pos")
    nx.set_node_attributes(plain, {int(i): str(name) for i, name in graph.nodes(data="name") if name}, "name")
    return plain


def _positions(graph: nx.Graph) -> dict[int, tuple[float, float]]:
    found = {}
    for node, pos in graph.nodes(data="pos"):
        try:
            x, y = (float(coordinate) for coordinate in pos)
        except (TypeError, ValueError):
            return {}
        if not (isfinite(x) and isfinite(y)):
            return {}
        found[int(node)] = (x, y)
    return found


def _verb(source: str) -> str:
    return "returned" if source.endswith(".py") else "holds"


def _format_value(value: Any) -> str:
    text = " ".join(repr(value).split())
    return text if len(text) <= 40 else f"{text[:40]}..."
