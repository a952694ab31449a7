"""Complete graph: every node is a neighbor of every other node.

All weights are 1/n, so one gossip step gives the exact mean, like an all-reduce: all eigenvalues but the first are 0.
The graph has n (n - 1) / 2 edges.
"""

import networkx as nx

from decentral.topology.graph_validation import check_size


def build(nodes: int) -> nx.Graph:
    check_size(nodes, nodes * (nodes - 1) // 2)
    return nx.complete_graph(nodes)
