"""The topology `edges`, whose edges the experiment lists: `{name: edges, edges: [[0, 1], [1, 2], [2, 0]]}`.

A third number is the edge's weight, for `weights: given`. A mapping in its place has the edge's attributes:
`[0, 1, {rate: 100mbit, latency: 5ms}]`. With `directed: true`, only the first node of an edge sends to the second.
`turns` has several such lists, which apply in turn. The gallery executes this file like those of `topologies/`, but
does not list it.
"""

import networkx as nx

Edges = list[tuple[int, int] | tuple[int, int, float | dict[str, float | str]]]


def build(
    nodes: int, *, edges: Edges | None = None, turns: list[Edges] | None = None, directed: bool = False
) -> list[nx.Graph]:
    if edges is not None and turns is not None:
        raise ValueError("found both edges and turns; give the edges of one graph, or those of each turn")
    if not any(turns or [edges]) and nodes > 1:
        raise ValueError(f"found no edges for nodes={nodes}; list them as pairs of nodes, such as [[0, 1], [1, 2]]")
    return [_build_turn(nodes, turn, directed) for turn in turns or [edges or []]]


def _build_turn(nodes: int, edges: Edges, directed: bool) -> nx.Graph:
    graph = nx.empty_graph(nodes, create_using=nx.DiGraph if directed else nx.Graph)
    for i, j, *rest in edges:
        if not (0 <= i < nodes and 0 <= j < nodes):
            raise ValueError(f"found the edge [{i}, {j}]; required: two of the nodes 0 to {nodes - 1}")
        graph.add_edge(i, j)
        for data in rest:
            graph.edges[i, j].update(data if isinstance(data, dict) else {"weight": data})
    return graph
