"""Bridges: links around missing nodes, which a `Membership` makes under `transport.heal`.

The living neighbors of a connected group of missing nodes link in a cycle, in the order of their numbers. So a node has
at most two bridges for each neighbor that it has lost, and closes bridges when it has too many. A bridge has half the
least weight of an edge at either of its ends. So no node gives away more than it has kept of its lost neighbors'
weights, and the mixing matrix stays symmetric, whichever bridges exist.

A node that a call does not reach is left out of the cycle. It may have died together with all nodes that could have
reported its death. So the caller spreads the rumor that it is gone, which a living node denies.
"""

from collections.abc import Callable, Collection, Sequence

import networkx as nx

from decentral.topology.topology import Topology

FORGET_S = 30.0
"""Seconds after which a node that could not be reached is tried again."""


def compute_bridge_weights(topology: Topology) -> list[float]:
    """Return the largest weight that a bridge may have, for each node of a topology that does not change."""
    rows = map(topology.row, range(topology.nodes))
    return [min((row.weights[j] for j in row.sources), default=0.0) / 2 for row in rows]


class Bridges:
    """The bridges of one node.

    Args:
        limits: from `compute_bridge_weights`; empty if the graph must not heal.

    Attributes:
        weights: the mixing weights of the bridges in use, by the node at the other end.
    """

    def __init__(self, node: int, graph: nx.DiGraph, limits: Sequence[float], clock: Callable[[], float]) -> None:
        self._node = node
        self._graph = graph
        self._limits = limits
        self._clock = clock
        self.weights: dict[int, float] = {}
        self._silent_s: dict[int, float] = {}  # by node, when a call last failed to reach it

    def use(self, other: int) -> None:
        """Begin to mix over the bridge to another node."""
        self.weights[other] = min(self._limits[self._node], self._limits[other])

    def note_call(self, other: int, is_answered: bool) -> None:
        """Record whether a node could be reached."""
        if is_answered:
            self._silent_s.pop(other, None)
        else:
            self._silent_s[other] = self._clock()

    def count_room(self, lost: Collection[int]) -> int:
        """Return how many bridges this node may have while it goes on without the nodes in `lost`."""
        return 2 * len(self._graph[self._node].keys() & lost) if self._limits else 0

    def find_wanted(self, lost: Collection[int], gone: set[int]) -> set[int]:
        """Return the nodes to which this node should have bridges.

        Args:
            lost: the neighbors that this node goes on without.
            gone: the nodes of the whole graph that are rumored to be gone.
        """
        room = self.count_room(lost)
        if not room:
            return set()
        neighbors = self._graph[self._node].keys()
        silent = {other for other, at_s in self._silent_s.copy().items() if at_s > self._clock() - FORGET_S}
        known_alive = {self._node, *(neighbors - lost), *self.weights}
        gone = gone - known_alive
        silent -= known_alive
        is_alone = room == 2 * len(neighbors) and not self.weights  # so nobody can tell it who is gone
        missing = (gone | silent) if is_alone else gone
        wanted: set[int] = set()
        for neighbor in missing & neighbors:
            gap = nx.descendants(self._graph.subgraph(missing), neighbor) | {neighbor}
            cycle = sorted(nx.node_boundary(self._graph, gap) - silent)
            place = cycle.index(self._node)
            wanted |= {cycle[place - 1], cycle[(place + 1) % len(cycle)]}
        return wanted.difference(neighbors, [self._node])
