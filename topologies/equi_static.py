"""EquiStatic graph: each node mixes with the nodes at a few random offsets, which all nodes share (Song et al. 2022).

W is the mean over M offsets u of A(u), in which node i gives weight (n - 1) / n to i + u and 1 / n to itself. The
undirected graph also averages A(u) with its transpose. With M about log n the spectral gap does not shrink with n
(EquiTopo, arXiv:2210.07881). The graph is resampled until it is connected.
"""

from math import ceil, gcd, log2
from random import Random

import networkx as nx

from decentral.topology.graph_validation import check_size

WEIGHTS = "given"


def build(nodes: int, *, offsets: int | None = None, directed: bool = False, seed: int = 0) -> nx.Graph:
    """`offsets` is the number of offsets, by default ceil(log2 n). One that is sampled twice counts twice."""
    drawn = _connecting(nodes, ceil(log2(nodes)) if offsets is None else offsets, Random(seed))
    check_size(nodes, len(drawn) * nodes)
    graph = nx.empty_graph(nodes, create_using=nx.DiGraph if directed else nx.Graph)
    for offset in drawn:
        for i in range(nodes):
            sender, weight = (i + offset) % nodes, (nodes - 1) / nodes / len(drawn)
            # An undirected edge is met from both ends where the offset is n / 2, from one where it is not.
            before = graph.edges[sender, i]["weight"] if graph.has_edge(sender, i) else 0.0
            graph.add_edge(sender, i, weight=before + (weight if directed else weight / 2))
    return graph


def _connecting(nodes: int, count: int, random: Random) -> list[int]:
    if nodes == 1:
        return []
    if count < 1:
        raise ValueError(f"offsets={count}; 1 or more are required")
    drawn = [nodes]
    while gcd(nodes, *drawn) > 1:
        drawn = [random.randrange(1, nodes) for _ in range(count)]
    return drawn
