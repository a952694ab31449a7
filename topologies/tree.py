"""Balanced tree: node 0 is the root, and the children of node i are branching * i + 1, branching * i + 2, ...

It has the fewest edges that connect n nodes, n - 1, and a diameter of about 2 log n. But the spectral gap shrinks as
1/n, since all traffic between the root's subtrees passes through the root. Every level but the last is full. With two
children, and nodes counted from 1, the parent of node i is i // 2; `binary_tree` has that rule counting from 0.
"""

import networkx as nx


def build(nodes: int, *, branching: int = 2) -> nx.Graph:
    """`branching` is the number of children per node; 1 gives a path."""
    if branching < 1:
        raise ValueError(f"branching={branching}; a node has 1 child or more")
    tree = nx.empty_graph(nodes)
    tree.add_edges_from(((i - 1) // branching, i) for i in range(1, nodes))
    return tree
