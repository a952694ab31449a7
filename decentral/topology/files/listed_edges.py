"""The topology `edges`, whose edges the experiment lists: `{name: edges, edges: [[0, 1], [1, 2], [2, 0]]}`.

A third number is the edge's weight, for `weights: given`. With `directed: true`, only the first node of an edge sends
to the second. The gallery executes this file like those of `topologies/`, but does not list it.
"""

import networkx as nx


def build(
    nodes: int, *, edges: list[tuple[int, int] | tuple[int, int, float]] | None = None, directed: bool = False
) -> nx.Graph:
    if not edges and nodes > 1:
        raise ValueError(f"found no edges for nodes={nodes}; list them as pairs of nodes, such as [[0, 1], [1, 2]]")
    graph = nx.empty_graph(nodes, create_using=nx.DiGraph if directed else nx.Graph)
    for i, j, *weight in edges or ():
        if not (0 <= i < nodes and 0 <= j < nodes):
            raise ValueError(f"found the edge [{i}, {j}]; required: two of the nodes 0 to {nodes - 1}")
        graph.add_edge(i, j, **({"weight": weight[0]} if weight else {}))
    return graph
