"""Groups of all ranks that work over links of their own, and so need no more than one port at each host."""

from dataclasses import replace

import networkx as nx
from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from decentral.runtime.launch.supervision.survival import connect_again
from decentral.runtime.transport.connect import Connector, Links
from decentral.runtime.transport.groups.graph_group import GraphGroup
from decentral.runtime.transport.groups.linked_group import LinkedGroup
from decentral.runtime.transport.groups.spanning_tree import choose_parents


def link_tree(
    connector: Connector, purpose: str, size: int, graph: nx.Graph | None
) -> tuple[dict[int, int | None], Links]:
    """Return each rank's parent in a tree, and new links to this rank's neighbors in it; all call this together.

    Args:
        connector: with a port.
        graph: whose edges the tree has, if it is connected; otherwise it has any pairs.
    """
    ranks = range(size)
    own = connector.node
    uses_graph = graph is not None and nx.is_connected(graph)
    parents = choose_parents(0, {rank: sorted(graph[rank]) if graph and uses_graph else ranks for rank in ranks})
    neighbors = [rank for rank in ranks if parents[rank] == own or rank == parents[own]]
    return parents, connect_again(connector, purpose, neighbors)


def build_graph_group(connector: Connector, graph: nx.Graph) -> GraphGroup | None:
    """Build the group over a spanning tree of a graph; return None if it has none, or all ranks are neighbors."""
    if len(graph) == 1 or nx.density(graph) >= 1 or not nx.is_connected(graph):
        return None
    parents, links = link_tree(connector, "collectives", len(graph), graph)
    return GraphGroup(connector.node, nx.Graph([edge for edge in parents.items() if None not in edge]).adj, links)


def build_linked_group(connector: Connector, size: int) -> LinkedGroup:
    """Build the group over links between all pairs of ranks."""
    connector = replace(connector, store=PrefixStore("all pairs", connector.store))
    others = [rank for rank in range(size) if rank != connector.node]
    return LinkedGroup(connector.node, connector.connect_over_tcp(others, connector.timeout_s))
