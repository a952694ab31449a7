"""Hierarchical graph: turns within complete groups alternate with turns over a graph between the groups.

An inner turn computes the exact mean of each group. An outer turn links the members at the same position in neighboring
groups, so that groups of equal size mix like the nodes of the outer graph. With fewer `links`, less is sent between
groups, and the group means mix more slowly, by the factor links / size. Groups consist of consecutive nodes.
"""

from math import isqrt
from typing import Literal

import networkx as nx

from decentral.topology.graph_validation import check_size

OUTER = {"ring": nx.cycle_graph, "complete": nx.complete_graph, "path": nx.path_graph}


def build(
    nodes: int,
    *,
    groups: int | list[int] | None = None,
    outer: Literal["ring", "complete", "path", "star"] = "ring",
    links: int | None = None,
    inner: int = 1,
) -> list[nx.Graph]:
    """A period has `inner` turns within the groups, and one on the graph `outer`: `ring`, `complete`, `path` or `star`.

    `groups` is the number of groups, by default about sqrt(n), or a list of their sizes. The first `links` members of a
    group, by default as many as the smaller group has, link to those of each neighboring group.
    """
    sizes = _sizes(nodes, isqrt(nodes) if groups is None else groups)
    if links is not None and links < 1:
        raise ValueError(f"links={links}; 1 or more are required")
    if inner < 1:
        raise ValueError(f"inner={inner}; 1 turn or more is required")
    check_size(nodes, sum(size**2 for size in sizes) // 2)
    firsts = [sum(sizes[:group]) for group in range(len(sizes))]
    inside, between = nx.empty_graph(nodes), nx.empty_graph(nodes)
    for first, size in zip(firsts, sizes, strict=True):
        inside.add_edges_from(nx.complete_graph(range(first, first + size)).edges)
    for a, b in _outer(outer, len(sizes)).edges:
        count = min(sizes[a], sizes[b], *([] if links is None else [links]))
        between.add_edges_from((firsts[a] + place, firsts[b] + place) for place in range(count))
    return [graph for graph in (*[inside] * inner, between) if graph.size()] or [inside]


def _sizes(nodes: int, groups: int | list[int]) -> list[int]:
    if isinstance(groups, list):
        if min(groups, default=0) < 1 or sum(groups) != nodes:
            raise ValueError(f"groups={groups} for nodes={nodes}; sizes of 1 or more that sum to nodes are required")
        return groups
    if not 1 <= groups <= nodes:
        raise ValueError(f"groups={groups} for nodes={nodes}; 1 to nodes are required")
    return [nodes // groups + (group < nodes % groups) for group in range(groups)]


def _outer(name: str, groups: int) -> nx.Graph:
    if groups == 1:
        return nx.empty_graph(1)
    return nx.star_graph(groups - 1) if name == "star" else OUTER[name](groups)
