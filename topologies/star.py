"""Star: node 0 is the hub, and the only neighbor of all other nodes.

The diameter is 2, yet it mixes slowly: Metropolis weights are 1/n, so each leaf gives its own model the weight 1 - 1/n,
and the second eigenvalue is 1 - 1/n. It is the graph closest to a parameter server.
"""

import networkx as nx


def build(nodes: int) -> nx.Graph:
    return nx.star_graph(nodes - 1)
