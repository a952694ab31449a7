"""A node's neighbors, and what happens if one of them fails.

Exchanges, messages, pushes and responses all report broken links and wrong frames to `Neighbors`, which ends the run.
Its subclass `SurvivingNeighbors` goes on instead, and fills in the methods that are empty here.
"""

from collections.abc import Callable, Collection, Mapping
from time import monotonic
from typing import NamedTuple

from rich.filesize import decimal
from torch import Tensor

from decentral.errors import LostNeighborError
from decentral.interface.peer import Payload
from decentral.runtime.transport.connect import Links, describe_any
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.links import NO_ANSWER, Finish, Link

ExchangeId = tuple[int, int]
"""The round of an exchange, and its number in that round."""


class Operation(NamedTuple):
    """What a node was doing when a link failed, for the error message."""

    name: str  # of the effect
    began: float  # a time of `monotonic`
    nbytes: int | None = None


class Neighbors:
    """Neighbors of one node in a run that ends with the first failure; `SurvivingNeighbors` go on instead.

    Attributes:
        links: by neighbor. The link to a lost neighbor stays here, closed.
        lost: neighbors that the node goes on without.
        round: the current round; in an asynchronous run, the node's own step.
        decode: given a payload and its round, returns the numbers that it stands for, for `check_payload`. It raises
            ValueError if a compressed payload is invalid.
    """

    def __init__(self, run: RunInfo, links: Links) -> None:
        self.run = run
        self.link_groups = links.groups
        self.links = links.by_neighbor
        self.lost: set[int] = set()
        self.round = 0
        self.decode: Callable[[Payload, int], Payload] = lambda payload, _: payload

    @property
    def is_evicted(self) -> bool:
        """Whether the others go on without this node."""
        return False

    def lose(self, neighbor: int, reason: str, operation: Operation) -> None:
        """Handle a link that has broken.

        Raises:
            LostNeighborError: the run cannot go on.
        """
        raise self.build_error(neighbor, reason, operation)

    def build_error(self, neighbor: int, reason: str, operation: Operation) -> LostNeighborError:
        """Return the error with which a broken link ends the run."""
        return self.build_group_error((neighbor,), reason, operation)

    def build_group_error(self, neighbors: Collection[int], reason: str, operation: Operation) -> LostNeighborError:
        """Return the error for links of one transport that have failed together."""
        size = "" if operation.nbytes is None else f"{decimal(operation.nbytes)}, "
        details = f"({operation.name}, {size}{self.links[min(neighbors)].name})"
        waited_s = monotonic() - operation.began
        where = f"{describe_any(neighbors)} in round {self.round}"
        if reason == NO_ANSWER:
            return LostNeighborError(f"node {self.run.node} waited {waited_s:.1f} s for {where} {details}")
        return LostNeighborError(f"node {self.run.node} lost {where} after {waited_s:.1f} s: {reason} {details}")

    def refuse(self, faults: Mapping[int, str], others: int = 0) -> None:  # noqa: ARG002
        """Handle neighbors that have sent something wrong.

        Args:
            faults: by neighbor, what was wrong.
            others: number of neighbors that have sent what they should in the same exchange.

        Raises:
            LostNeighborError: the run cannot go on.
        """
        neighbor = min(faults)
        raise LostNeighborError(
            f"node {self.run.node} rejected a message from node {neighbor} in round {self.round}: {faults[neighbor]}; "
            "start every node with the same experiment"
        )

    def check_payload(self, payload: Payload, own: Payload) -> None:
        """Raise FrameError if a received payload has implausible numbers, compared with the node's `own` payload.

        Any thread may call this.
        """

    def announce(self, neighbor: int, link: Link, reason: str) -> None:
        """Tell the other nodes of a broken link at once, before the node's own thread calls `lose`; from any thread."""

    def begin_exchange(self, exchange: ExchangeId) -> None:
        """Prepare for an exchange, before anything of it is sent."""

    def wait(self, neighbor: int, finish: Finish, exchange: ExchangeId, period: tuple[float, float]) -> Tensor | None:  # noqa: ARG002
        """Wait for a neighbor's part of an exchange, and return what `finish` returns.

        Args:
            period: the times at which the node began to wait and at which it gives up.
        """
        return finish(period[1] - monotonic())

    def describe_links(self) -> str:
        """Return the names of the links' transports."""
        return ", ".join(sorted({link.name for link in self.links.values()}))

    def close(self) -> None:
        """Close the links and free their memory."""
        Links(self.link_groups).close()
