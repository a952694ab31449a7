"""Builds groups of all ranks whose collectives run over our own links, and so need only one port at each host.

`driver_building.py` builds such a group at the start of a run, in place of one of gloo or MPI. Neither kind can go on
after a node has failed; `SurvivingGroup` does that. `World.connect_tree` also uses `link_tree`, for checkpoints.
"""

from dataclasses import replace

import networkx as nx
from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from decentral.runtime.transport.connect import Connector, Links
from decentral.runtime.transport.groups.graph_group import GraphGroup
from decentral.runtime.transport.groups.linked_group import LinkedGroup
from decentral.runtime.transport.groups.spanning_tree import choose_parents


def connect_again(connector: Connector, purpose: str, neighbors: list[int]) -> Links:
    """Return further links to some neighbors, over shared memory or TCP, where closing a link ends a wait on it.

    Args:
        connector: makes links; it must have a port.
        purpose: a name that keeps the keys of these links apart in the store.
    """
    name = "auto" if connector.transport in ("nccl", "mpi") else connector.transport
    connector = replace(connector, store=PrefixStore(purpose, connector.store), transport=name, backend=None)
    return connector.connect(neighbors) if neighbors else connector.connect_nobody()


def link_tree(
    connector: Connector, purpose: str, size: int, graph: nx.Graph | None
) -> tuple[dict[int, int | None], Links]:
    """Return each rank's parent in a tree, and new links to this rank's neighbors in it.

    All ranks call this function together. The root is rank 0, whose parent is None.

    Args:
        connector: one from `World.build_tcp_connector`. The links use shared memory or TCP, never NCCL or MPI.
        purpose: a name that keeps these links apart from other links.
        size: the number of ranks.
        graph: the tree uses only edges of this graph. If it is None or not connected, any two ranks may be linked.
    """
    ranks = range(size)
    node = connector.node
    if graph is not None and nx.is_connected(graph):
        parents = choose_parents(0, {rank: sorted(graph[rank]) for rank in ranks})
    else:
        parents = choose_parents(0, dict.fromkeys(ranks, ranks))
    neighbors = [rank for rank in ranks if parents[rank] == node or rank == parents[node]]
    return parents, connect_again(connector, purpose, neighbors)


def build_graph_group(connector: Connector, graph: nx.Graph) -> GraphGroup | None:
    """Build the group over a spanning tree of a graph, so that only neighbors have to reach each other.

    Return None if the graph is complete, or not connected. The caller then builds a group that links all pairs.
    """
    if len(graph) == 1 or nx.density(graph) >= 1 or not nx.is_connected(graph):
        return None
    parents, links = link_tree(connector, "collectives", len(graph), graph)
    tree = nx.Graph([(rank, parent) for rank, parent in parents.items() if parent is not None])
    return GraphGroup(connector.node, tree.adj, links)


def build_linked_group(connector: Connector, size: int) -> LinkedGroup:
    """Build the group over TCP links between all pairs of ranks. All ranks call this function together."""
    connector = replace(connector, store=PrefixStore("all pairs", connector.store))
    others = [rank for rank in range(size) if rank != connector.node]
    return LinkedGroup(connector.node, connector.connect_over_tcp(others, connector.timeout_s))
