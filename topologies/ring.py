"""Ring: every node has two neighbors on a circle.

All weights are 1/3. The eigenvalues are (1 + 2 cos(2 pi k / n)) / 3, so the spectral gap shrinks as 1/n^2; every even
ring has the last eigenvalue -1/3. A ring of two nodes has one edge.
"""

import networkx as nx


def build(nodes: int) -> nx.Graph:
    return nx.cycle_graph(nodes) if nodes > 1 else nx.empty_graph(nodes)
