"""Random regular graph: every node has the same degree, the edges are drawn at random.

It is an expander with high probability: the second eigenvalue of the adjacency matrix is close to 2 sqrt(degree - 1)
(Friedman 2008), so the spectral gap does not shrink with n.
"""

from random import Random

import networkx as nx

from decentral.topology.graph_validation import check_size

TRIES = 100


def build(nodes: int, *, degree: int = 4, seed: int = 0) -> nx.Graph:
    """`degree` is the number of neighbors. The graph is resampled until it is connected."""
    if not 0 <= degree < nodes:
        raise ValueError(f"degree={degree} for nodes={nodes}; every node has 0 to nodes-1 neighbors: lower degree")
    if degree * nodes % 2:
        raise ValueError(f"degree={degree} and nodes={nodes} are both odd, which no graph allows; change one of them")
    check_size(nodes, degree * nodes // 2)
    random = Random(seed)
    for _ in range(TRIES):
        graph = nx.random_regular_graph(degree, nodes, seed=random)
        if nx.is_connected(graph):
            return graph
    raise ValueError(f"none of {TRIES} graphs with degree={degree} on nodes={nodes} was connected; raise degree")
