"""The two interfaces of a `Membership`: its links to neighbors, real or simulated, and a listener to its decisions."""

from abc import ABC, abstractmethod
from math import inf
from typing import NamedTuple

from decentral.runtime.events import NodeEvent
from decentral.runtime.survival.protocol.notices import Departure, Failure, Heartbeat, Notice, Rumor


class Edge(ABC):
    """A node's end of its link to one incarnation of a neighbor. Only the membership writes the attributes.

    Attributes:
        incarnation: the neighbor's incarnation.
        first_round: the first round in which the link is used.
        exchanges: the number of exchanges that were completed over the link.
        is_open: whether this end has not been closed.
        heard_s: the time of the neighbor's last notice; infinite once its notices have ended.
        heartbeat: the neighbor's last heartbeat.
        departure: the neighbor's notice that it is evicted, if it has sent one.
        has_failed: whether the neighbor has announced an error that ends the run.
    """

    def __init__(self, neighbor: int) -> None:
        self.neighbor = neighbor
        self.incarnation = 0
        self.first_round = 0
        self.exchanges = 0
        self.is_open = True
        self.has_failed = False
        self.heard_s = 0.0
        self.heartbeat = Heartbeat()
        self.departure: Departure | None = None

    @property
    def is_heard(self) -> bool:
        """Whether further notices of the neighbor can arrive."""
        return self.heard_s < inf

    @abstractmethod
    def send(self, notice: Notice) -> None:
        """Send a notice without waiting. The neighbor gets it in order, and before it finds the link closed."""

    @abstractmethod
    def close(self) -> None:
        """Close the link, which ends all waits for it."""


class LinkRecord(NamedTuple):
    """How one end has used a link, written when the node drops it. Chaos tests compare the records of both ends."""

    node: int
    incarnation: int
    neighbor: int
    neighbor_incarnation: int
    exchanges: int  # the number of completed exchanges
    keeps_state: bool  # whether the node goes on with its model


class Listener:
    """Is told what a membership has decided. No method may wait for anything. This base class ignores all calls."""

    def on_evicted(self, node: int, incarnation: int, event: NodeEvent) -> None:
        """Called when a neighbor or the node itself is evicted; `event` tells the user why."""

    def on_rumor(self, rumor: Rumor) -> None:
        """Called with each new rumor that a node has gone or is back, which may be about this node."""

    def on_failure(self, failure: Failure) -> None:
        """Called when a neighbor announces an error that ends the run."""

    def on_partition(self, number: int, event: NodeEvent) -> None:
        """Called when the graph has fallen apart and the parts train on, with the fields of a `Partition`."""

    def on_bridge(self, node: int, edge: Edge) -> None:
        """Called when the node begins to use a link around missing neighbors."""

    def on_link_closed(self, record: LinkRecord) -> None:
        """Called when the node drops a link, and goes on without its neighbor."""
