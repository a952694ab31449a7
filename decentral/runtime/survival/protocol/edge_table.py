"""The bookkeeping of a `Membership`: which links a node has, and which neighbors it goes on without."""

from collections.abc import Iterable
from typing import Generic, TypeVar

from decentral.runtime.survival.protocol.edges import Edge

E = TypeVar("E", bound=Edge)


class EdgeTable(Generic[E]):
    """The edges of one node. A new edge is pending until its first round, and current from then on.

    Attributes:
        current: by neighbor, the last edge that the node has used. A closed edge stays until a new one replaces it.
        pending: by neighbor, an edge that both ends have agreed on, and whose first round has not come.
        lost: the neighbors that the method goes on without; at first, all of them.
        quarantined: the neighbors with which the node never links again, because of refused messages.
    """

    def __init__(self, neighbors: Iterable[int]) -> None:
        self.current: dict[int, E] = {}
        self.pending: dict[int, E] = {}
        self.lost = set(neighbors)
        self.quarantined: set[int] = set()
        self._newly_lost: list[int] = []

    def start(self, edges: Iterable[E]) -> None:
        """Take the edges with which the run begins. Neighbors without an edge count as newly lost."""
        for edge in edges:
            self.current[edge.neighbor] = edge
            self.lost.discard(edge.neighbor)
        self._newly_lost = sorted(self.lost)

    @property
    def open_edges(self) -> list[E]:
        """The current and pending edges that this node has not closed."""
        return [edge for edge in (*self.current.values(), *self.pending.values()) if edge.is_open]

    def lacks_link(self, node: int) -> bool:
        """Whether this node neither uses an edge to `node` nor has a pending one."""
        return (node in self.lost or node not in self.current) and node not in self.pending

    def add_pending(self, edge: E) -> None:
        """Keep a new edge until its first round, and close an earlier pending edge to the same neighbor."""
        if (replaced := self.pending.get(edge.neighbor)) is not None:
            self.close(replaced)
        self.pending[edge.neighbor] = edge

    def make_current(self, neighbor: int) -> None:
        """Begin to use the pending edge to a neighbor."""
        self.current[neighbor] = self.pending.pop(neighbor)
        self.lost.discard(neighbor)

    def close(self, edge: E) -> None:
        """Close an edge unless it is closed already, and forget it if it was pending."""
        if edge.is_open:
            edge.is_open = False
            edge.close()
        if self.pending.get(edge.neighbor) is edge:
            del self.pending[edge.neighbor]

    def mark_lost(self, neighbor: int) -> None:
        """Record that the method goes on without a neighbor."""
        self.lost.add(neighbor)
        self._newly_lost.append(neighbor)

    def pop_newly_lost(self) -> list[int]:
        """Return the neighbors that were lost since the last call, even those that are back by now."""
        neighbors = self._newly_lost
        self._newly_lost = []
        return neighbors
