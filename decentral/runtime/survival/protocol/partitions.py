"""Which nodes are gone, as far as one node has heard from its neighbors, and whether the graph falls apart by that.

A `Membership` passes each rumor on to all neighbors once. A living node that hears that it is gone answers with a
higher version, as in SWIM (Das, Gupta and Motivala, 2002). A return becomes known in the same way.
"""

from typing import NamedTuple

import networkx as nx

from decentral.config import Transport
from decentral.errors import LostNeighborError
from decentral.runtime.events import NodeEvent
from decentral.runtime.survival.protocol.notices import Rumor

_NAMED_NODES = 8  # a message lists at most so many nodes of a part, and so many parts


class Partition(NamedTuple):
    """A graph that has fallen into parts, which train on."""

    number: int  # the same at all nodes that have heard the same rumors
    event: NodeEvent


class Census:
    """The latest rumor that one node has heard about each node. Vacant nodes count as gone from the start.

    Args:
        graph: the directed graph of all nodes.
    """

    def __init__(self, graph: nx.DiGraph, transport: Transport) -> None:
        self._graph = graph
        self._transport = transport
        self._rumors = {node: Rumor(node, 1) for node in transport.vacant}
        self._components: dict[int, tuple[int, ...]] = {}  # results of `find_component` since the last new rumor

    @property
    def gone(self) -> set[int]:
        """The nodes that are known to be gone."""
        return {rumor.node for rumor in self._rumors.values() if rumor.is_gone}

    @property
    def rumors(self) -> list[Rumor]:
        """The latest rumors, in the order of their nodes."""
        return sorted(self._rumors.values())

    def _get_latest(self, node: int) -> Rumor:
        return self._rumors.get(node, Rumor(node, 0))

    def get_version(self, node: int) -> int:
        """Return the version of the latest rumor about a node."""
        return self._get_latest(node).version

    def is_gone(self, node: int) -> bool:
        """Whether the latest rumor says that a node is gone."""
        return self._get_latest(node).is_gone

    def build_rumor(self, node: int, is_gone: bool) -> Rumor:
        """Return a rumor that a node is gone, or that it takes part. It is the latest rumor if that says the same."""
        latest = self._get_latest(node)
        return latest if latest.is_gone == is_gone else Rumor(node, latest.version + 1)

    def add(self, rumor: Rumor) -> bool:
        """Record a rumor, and return whether it is new."""
        is_new = rumor.version > self._get_latest(rumor.node).version
        if is_new:
            self._rumors[rumor.node] = rumor
            self._components.clear()
        return is_new

    def find_component(self, node: int) -> tuple[int, ...]:
        """Return a node and the living nodes that are connected with it; all living nodes if the graph heals."""
        if node not in self._components:
            living = nx.restricted_view(self._graph, self.gone - {node}, []).to_undirected(as_view=True)
            members = living if self._transport.heal else nx.node_connected_component(living, node)
            self._components[node] = tuple(sorted(members))
        return self._components[node]

    def list_incarnations(self, node: int) -> dict[int, int]:
        """Return the version of the latest rumor about each node of `find_component`; it changes with each return."""
        return {member: self.get_version(member) for member in self.find_component(node)}

    def is_first(self, node: int) -> bool:
        """Whether no path through living nodes leads from `node` to a node with a lower number."""
        living = nx.restricted_view(self._graph, self.gone - {node}, [])
        return all(other > node for _, other in nx.dfs_edges(living, node))

    def describe_partition(self) -> Partition | None:
        """Return the partition of the living nodes; None if they hold together.

        Raises:
            LostNeighborError: the partition ends the run.
        """
        gone = tuple(rumor for rumor in self.rumors if rumor.is_gone)
        living = self._graph.subgraph(self._graph.nodes - self.gone)
        parts = sorted(map(sorted, nx.strongly_connected_components(living)))
        if len(parts) < 2:
            return None
        text = f"the graph has split into {len(parts)} parts without {_name_nodes([rumor.node for rumor in gone])}: "
        text += "; ".join(map(_name_nodes, parts[:_NAMED_NODES]))
        if nx.number_weakly_connected_components(living) < len(parts):
            raise LostNeighborError(f"{text}; one part would only send, and diverge: choose a graph with more edges")
        if self._transport.partition == "stop":
            raise LostNeighborError(f"{text}; choose a graph with more edges, or set transport.partition: continue")
        outlook = (
            "the parts reconnect where they can" if self._transport.heal else "each part continues training by itself"
        )
        return Partition(hash(gone), NodeEvent(f"{text}; {outlook}", "partition", {"parts": len(parts)}))


def _name_nodes(nodes: list[int]) -> str:
    noun = "nodes" if len(nodes) > 1 else "node"
    numbers = ", ".join(map(str, nodes[:_NAMED_NODES]))
    more = f" and {len(nodes) - _NAMED_NODES} more" if len(nodes) > _NAMED_NODES else ""
    return f"{noun} {numbers}{more}"
