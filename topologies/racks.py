"""Two-level data center: every rack is complete inside, and some nodes of each are linked to other racks.

It models a cluster with fast switches within racks and slow links between them: all but a few edges stay inside a rack.
Racks consist of consecutive nodes: with `racks: [4, 4, 2]`, the first rack holds the nodes 0..3, and the last 8..9.
"""

from itertools import accumulate, combinations, pairwise
from math import isqrt
from typing import Literal

import networkx as nx

from decentral.topology.graph_validation import check_size

BETWEEN = {"ring": nx.cycle_graph, "path": nx.path_graph, "complete": nx.complete_graph}


def build(
    nodes: int,
    *,
    racks: int | list[int] | None = None,
    between: Literal["ring", "path", "star", "complete"] = "ring",
    uplinks: int = 1,
) -> nx.Graph:
    """`racks` is the number of racks, by default floor(sqrt(n)), or a list of their sizes.

    `between` is the graph between them: `ring`, `path`, `complete`, or `star` around the first. The first `uplinks`
    nodes of a rack link to those of neighboring racks. Racks consist of consecutive nodes.
    """
    sizes = _sizes(nodes, racks)
    if not 1 <= uplinks <= min(sizes):
        raise ValueError(f"uplinks={uplinks} for racks of {min(sizes)} nodes and more; required: 1 to {min(sizes)}")
    check_size(nodes, sum(size**2 for size in sizes) // 2)
    graph, starts = nx.empty_graph(nodes), [0, *accumulate(sizes)]
    for first, end in pairwise(starts):
        graph.add_edges_from(combinations(range(first, end), 2))
    for a, b in _linked(len(sizes), between):
        graph.add_edges_from((starts[a] + place, starts[b] + place) for place in range(uplinks))
    return graph


def _sizes(nodes: int, racks: int | list[int] | None) -> list[int]:
    if isinstance(racks, list):
        if min(racks, default=0) < 1 or sum(racks) != nodes:
            raise ValueError(
                f"racks={racks} hold {sum(racks)} nodes for nodes={nodes}; each holds 1 or more, all nodes="
            )
        return racks
    number = isqrt(nodes) if racks is None else racks
    if not 1 <= number <= nodes:
        raise ValueError(f"racks={number} for nodes={nodes}; required: 1 to nodes")
    return [end - first for first, end in pairwise(rack * nodes // number for rack in range(number + 1))]


def _linked(racks: int, between: str) -> list[tuple[int, int]]:
    star = [(0, rack) for rack in range(1, racks)]
    edges = star if between == "star" else BETWEEN[between](racks).edges
    return [(a, b) for a, b in edges if a != b]
