"""Connected caveman graph: cliques on a circle, each with one edge rewired to the previous clique.

It models tight groups with few ties between them (Watts 1999, Networks, dynamics and the small-world phenomenon).
Averaging is fast within a clique, and slow between cliques.
"""

from itertools import combinations, pairwise
from math import isqrt

import networkx as nx

from decentral.topology.graph_validation import check_size


def build(nodes: int, *, caves: int | None = None) -> nx.Graph:
    """`caves` is the number of cliques, by default floor(sqrt(nodes)). Their sizes differ by at most one."""
    caves = isqrt(nodes) if caves is None else caves
    if not 1 <= caves <= nodes:
        raise ValueError(f"caves={caves} for nodes={nodes}; required: 1 to nodes")
    check_size(nodes, nodes**2 // caves // 2)
    graph = nx.empty_graph(nodes)
    for first, end in pairwise(cave * nodes // caves for cave in range(caves + 1)):
        graph.add_edges_from(combinations(range(first, end), 2))
        if caves > 1:
            graph.add_edge(first, (first - 1) % nodes)
        if caves > 1 and end - first > 2:
            graph.remove_edge(first, first + 1)
    return graph
