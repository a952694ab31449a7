"""Two cliques (dumbbell, barbell): two complete halves, joined by one edge or by a path of nodes.

It shows that the spectral gap can mislead. At n = 32 its second eigenvalue is 0.9934, worse than a ring's 0.9872. Yet
each node averages with half of all nodes in every step, which is what matters at large learning rates (Vogels et al.
2022, Beyond spectral gap, arXiv:2206.03093).
"""

import networkx as nx

from decentral.topology.graph_validation import check_size


def build(nodes: int, *, path: int = 0) -> nx.Graph:
    """`path` nodes lie between the cliques, and are numbered between them. The second clique gets any leftover node."""
    if not 0 <= path <= max(0, nodes - 2):
        raise ValueError(f"path={path} for nodes={nodes}; each clique needs a node: 0 to nodes-2 may lie between")
    first = (nodes - path) // 2
    check_size(nodes, first**2)
    graph = nx.path_graph(nodes)
    graph.add_edges_from(nx.complete_graph(range(first)).edges)
    graph.add_edges_from(nx.complete_graph(range(first + path, nodes)).edges)
    return graph
