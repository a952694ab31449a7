"""Reads the `rate` (bit/s) and `latency` (seconds one way) that `link_attributes` has given the edges of a graph."""

from math import inf
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from decentral.config.networks import LinkSettings
from decentral.errors import ConfigError

LINK_ATTRIBUTES = ("rate", "latency")

FAULT = "link fault"
"""Attribute of a graph that describes its first invalid bandwidth or latency."""

DOUBT = "link doubt"
"""Attribute of a graph without latencies that describes lengths without a unit. Only a network is refused for it."""

MAX_NAMED_EDGES = 3

LinkMatrices = tuple[NDArray[np.float64], NDArray[np.float64]]


def read_edge_links(graph: nx.Graph) -> LinkMatrices | None:
    """Return `(n, n)` bits per second and seconds one way; None if no edge has either. Other pairs have no limit.

    Args:
        graph: that of a `Topology`, or one that `simplify_graphs` has returned.

    Raises:
        ConfigError: a value is invalid, or only some edges have a bandwidth.
    """
    if FAULT in graph.graph:
        raise ConfigError(graph.graph[FAULT])
    if any("rate" in data for data in graph.edges.values()):
        return require_edge_links(graph)
    return _build_matrices(graph) if any("latency" in data for data in graph.edges.values()) else None


def require_edge_links(graph: nx.Graph) -> LinkMatrices:
    """Return the matrices of `read_edge_links` for a graph that is to be the network.

    Raises:
        ConfigError: a value is invalid, or an edge has no bandwidth.
    """
    if FAULT in graph.graph:
        raise ConfigError(graph.graph[FAULT])
    edges = [(i, j) for i, j in graph.edges if i != j]
    if missing := [edge for edge in edges if "rate" not in graph.edges[edge]]:
        named = ", ".join(name_edge(graph, *edge) for edge in missing[:MAX_NAMED_EDGES])
        raise ConfigError(
            f"found no bandwidth at {len(missing):,} of {len(edges):,} edges: {named}"
            f"{', ...' if len(missing) > MAX_NAMED_EDGES else ''}; give each a `rate`, name their attribute as "
            "`topology.bandwidth.attribute`, or set `topology.bandwidth.default`, such as 100mbit"
        )
    return _build_matrices(graph)


def check_link_files(section: LinkSettings, nodes: int, folder: Path, graph: nx.Graph | None) -> None:
    """Raise ConfigError if a section's files lack a value for an edge that has none; without a graph, for any pair."""
    attributes = dict(zip(("rates", "latencies"), LINK_ATTRIBUTES, strict=True))

    def needs(key: str, i: int, j: int) -> bool:
        return graph is None or (graph.has_edge(i, j) and attributes[key] not in graph.edges[i, j])

    section.check_files(nodes, folder, needs)


def name_edge(graph: nx.Graph, i: Any, j: Any) -> str:
    """Return an edge as `0-3`, or as `0-3 (Bern to Basel)` if its nodes have names."""
    names = [" ".join(str(graph.nodes[node].get("name", "")).split())[:30] for node in (i, j)]
    return f"{i}-{j} ({names[0]} to {names[1]})" if all(names) else f"{i}-{j}"


def _build_matrices(graph: nx.Graph) -> LinkMatrices:
    rates = np.full((len(graph), len(graph)), inf)
    latencies = np.zeros_like(rates)
    for i, j, data in graph.edges(data=True):
        rates[i, j] = rates[j, i] = data.get("rate", inf)
        latencies[i, j] = latencies[j, i] = data.get("latency", 0.0)
    return rates, latencies
