"""Small world: a ring of near neighbors, some of whose edges are rewired to random nodes.

A few long edges shorten the diameter from n / neighbors to about log n (Watts and Strogatz 1998). The graph is
resampled until it is connected.
"""

import networkx as nx

from decentral.topology.graph_validation import check_size

TRIES = 100


def build(nodes: int, *, neighbors: int = 4, rewire: float = 0.1, seed: int = 0) -> nx.Graph:
    """Each node links to its `neighbors` nearest nodes, and each edge is rewired with probability `rewire`."""
    if neighbors % 2 or not 2 <= neighbors < nodes:
        raise ValueError(f"neighbors={neighbors} for nodes={nodes}; required: even, from 2 to nodes-1")
    if not 0 <= rewire <= 1:
        raise ValueError(f"rewire={rewire}; a probability lies in 0..1")
    check_size(nodes, neighbors * nodes // 2)
    try:
        return nx.connected_watts_strogatz_graph(nodes, neighbors, rewire, tries=TRIES, seed=seed)
    except nx.NetworkXError as error:
        raise ValueError(
            f"none of {TRIES} graphs with neighbors={neighbors}, rewire={rewire} on nodes={nodes} was connected; "
            "raise neighbors"
        ) from error
