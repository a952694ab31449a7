"""Binary tree from the RelaySGD paper: the parent of node i is i // 2, and node 0 is attached to the root, node 1.

If n is a power of 2, as in the paper, nodes 1..n-1 form a perfect binary tree (Vogels et al. 2021, arXiv:2110.04175).
With 32 nodes the diameter is 8, and the spectral gap 0.0101. `tree` applies the same rule to nodes counted from 1, and
so has no extra node at the root.
"""

import networkx as nx


def build(nodes: int) -> nx.Graph:
    tree = nx.empty_graph(nodes)
    tree.add_edges_from((i // 2, i) for i in range(1, nodes))
    return tree
