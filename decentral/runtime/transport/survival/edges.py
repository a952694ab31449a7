"""The world of a `Membership`: its links to neighbors, real or simulated, and who listens to its decisions."""

from abc import ABC, abstractmethod
from typing import NamedTuple

from decentral.runtime.transport.survival.notices import Departure, Failure, Heartbeat, Notice, Rumor


class Edge(ABC):
    """A node's end of its link to one incarnation of a neighbor. All attributes but `neighbor` are the membership's.

    Attributes:
        incarnation: of the neighbor.
        first_round: that uses the link.
        exchanges: completed ones.
        is_open: whether this end has not been closed.
        heard_s: time of the last notice; infinite if no more will come.
        heartbeat: the neighbor's last one.
        departure: of the neighbor, if it is left out.
        has_failed: whether the neighbor ends the run.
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

    @abstractmethod
    def send(self, notice: Notice) -> None:
        """Send a notice without waiting. The neighbor gets it in order, and before it finds the link closed."""

    @abstractmethod
    def close(self) -> None:
        """Close the link, which ends all waits for it."""


class LinkRecord(NamedTuple):
    """What one end of a link has done with it."""

    node: int
    incarnation: int
    neighbor: int
    neighbor_incarnation: int
    exchanges: int  # completed ones
    keeps_state: bool  # whether the node goes on with its model


class Listener:
    """Is told what a membership has decided, and must not wait for anything; this base class ignores it."""

    def on_left_out(self, node: int, incarnation: int, line: str) -> None:
        """A neighbor is left out, or the node itself."""

    def on_rumor(self, rumor: Rumor) -> None:
        """Some node has gone or is back, perhaps this one."""

    def on_failure(self, failure: Failure) -> None:
        """A neighbor ends the run."""

    def on_partition(self, number: int, line: str) -> None:
        """The graph has fallen apart, and the parts train on."""

    def on_bridge(self, node: int, edge: Edge) -> None:
        """The node begins to use a link around missing neighbors."""

    def on_link_closed(self, record: LinkRecord) -> None:
        """The node goes on without a link."""
