"""EquiDyn graph: one partner in each turn, at a random offset that all nodes share (Song et al. 2022).

If directed (OD-EquiDyn), node i receives from i + u, and W = (1 - eta) I + eta A(u), where A(u) gives weight (n - 1) /
n to i + u and 1 / n to i. If undirected (OU-EquiDyn), nodes i and i + u pair up if both are free, beginning at a random
node, with weight eta (n - 1) / n. In the directed graph with eta = 1/2, a turn about halves the mean square distance to
the mean, for every n: the factor is 0.469 with 16 nodes and 0.498 with 256 (EquiTopo, arXiv:2210.07881).

Note: Any two nodes may be paired, so each node needs a link to all others.
"""

import networkx as nx
import numpy as np

from decentral.topology.graph_validation import check_size

WEIGHTS = "given"


def build(nodes: int, *, eta: float = 0.5, directed: bool = False, seed: int = 0) -> nx.Graph:
    """`eta` is the step size of a turn; `seed` seeds the offsets."""
    if not 0 < eta <= 1:
        raise ValueError(f"eta={eta}; required: more than 0, at most 1")
    if seed < 0:
        raise ValueError(f"seed={seed}; required: 0 or more")
    check_size(nodes, nodes * (nodes - 1) // 2)
    return nx.complete_graph(nodes, create_using=nx.DiGraph if directed else nx.Graph)


def schedule(turn: int, nodes: int, *, eta: float = 0.5, directed: bool = False, seed: int = 0) -> nx.Graph:
    graph = nx.empty_graph(nodes, create_using=nx.DiGraph if directed else nx.Graph)
    if nodes == 1:
        return graph
    random = np.random.default_rng([seed, turn])
    offset, start = int(random.integers(1, nodes)), int(random.integers(nodes))
    for step in range(nodes):
        i, partner = (start + step) % nodes, (start + step + offset) % nodes
        if directed or (graph.degree[i] == graph.degree[partner] == 0):
            graph.add_edge(partner, i, weight=eta * (nodes - 1) / nodes)
    return graph
