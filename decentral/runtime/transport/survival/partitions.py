"""Which nodes are gone, as far as one node has heard from its neighbors, and whether the graph falls apart by that.

Each rumor is passed on to all neighbors once. A node that hears that it is gone, and is not, answers with a higher
version, as in SWIM (Das, Gupta and Motivala, 2002); that is also how a return becomes known.
"""

import networkx as nx

from decentral.config import Transport
from decentral.errors import LostNeighborError
from decentral.runtime.transport.survival.notices import Rumor

_NAMED_NODES = 8


class Census:
    """The latest rumor of each node.

    Args:
        graph: directed, of all nodes.
    """

    def __init__(self, graph: nx.DiGraph, transport: Transport) -> None:
        self._graph = graph
        self._transport = transport
        self._rumors = {node: Rumor(node, 1) for node in transport.vacant}
        self._cohorts: dict[int, tuple[int, ...]] = {}

    @property
    def gone(self) -> set[int]:
        """The nodes that are known to be gone."""
        return {rumor.node for rumor in self._rumors.values() if rumor.version % 2}

    @property
    def rumors(self) -> list[Rumor]:
        """All that is known."""
        return sorted(self._rumors.values())

    def read_version(self, node: int) -> int:
        """Return the version of a node's latest rumor, which is odd if the node is gone."""
        return self._rumors[node].version if node in self._rumors else 0

    def build_rumor(self, node: int, is_gone: bool) -> Rumor:
        """Return a rumor that a node is gone, or is there; a new one unless that is known."""
        version = self.read_version(node)
        return Rumor(node, version + (version % 2 != is_gone))

    def add(self, rumor: Rumor) -> bool:
        """Take note of a rumor; return whether it is new."""
        if is_new := rumor.version > self.read_version(rumor.node):
            self._rumors[rumor.node] = rumor
            self._cohorts.clear()
        return is_new

    def find_cohort(self, node: int) -> tuple[int, ...]:
        """Return a node and those that are not gone and connected with it; all of those, if the graph heals."""
        if node not in self._cohorts:
            living = nx.restricted_view(self._graph, self.gone - {node}, []).to_undirected(as_view=True)
            members = living if self._transport.heal else nx.node_connected_component(living, node)
            self._cohorts[node] = tuple(sorted(members))
        return self._cohorts[node]

    def is_first(self, node: int) -> bool:
        """Whether no path leads from a node to one of a lower number, without nodes that are gone."""
        living = nx.restricted_view(self._graph, self.gone - {node}, [])
        return all(other > node for _, other in nx.dfs_edges(living, node))

    def describe_partition(self) -> tuple[int, str] | None:
        """Return a number that stands for the partition at all nodes, and a line; None if the graph holds together.

        Raises:
            LostNeighborError: the partition ends the run.
        """
        gone = tuple(rumor for rumor in self.rumors if rumor.version % 2)
        living = self._graph.subgraph(self._graph.nodes - self.gone)
        parts = sorted(map(sorted, nx.strongly_connected_components(living)))
        if len(parts) < 2:
            return None
        text = f"the graph has fallen into {len(parts)} parts without {_name_nodes([rumor.node for rumor in gone])}: "
        text += "; ".join(map(_name_nodes, parts[:_NAMED_NODES]))
        if nx.number_weakly_connected_components(living) < len(parts):
            raise LostNeighborError(f"{text}; one would only send, and diverge: choose a graph with more edges")
        if self._transport.partition == "stop":
            raise LostNeighborError(f"{text}; choose a graph with more edges, or set transport.partition: continue")
        outlook = "they link where they can" if self._transport.heal else "each trains on by itself"
        return hash(gone), f"{text}; {outlook}"


def _name_nodes(nodes: list[int]) -> str:
    more = f" and {len(nodes) - _NAMED_NODES} more" if len(nodes) > _NAMED_NODES else ""
    return f"node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes[:_NAMED_NODES]))}{more}"
