"""Notices: what the memberships of two neighbors tell each other over their control link."""

import logging
from typing import NamedTuple

from decentral.runtime.events import NodeEvent
from decentral.runtime.transport.neighbors import ExchangeId

NO_EXCHANGE: ExchangeId = -1, 0
"""Compares as earlier than all exchanges."""
EVERY_EXCHANGE: ExchangeId = 2**62, 0
"""Compares as later than all exchanges."""


class Heartbeat(NamedTuple):
    """The sender's process runs."""

    begun: ExchangeId = NO_EXCHANGE  # the last exchange that the sender has begun
    is_stuck: bool = False  # whether the sender has computed for `timeout_s` without progress
    awaited: ExchangeId = NO_EXCHANGE  # the exchange in which the sender waits for the receiver
    waited_s: float = 0.0  # how long it has waited in that exchange
    busy_s: float = 0.0  # how long the sender has computed without progress


class Expulsion(NamedTuple):
    """The sender goes on without the receiver, which is thereby evicted."""

    round: int
    reason: str


class Departure(NamedTuple):
    """The sender is evicted, and begins no further exchange."""

    round: int
    reason: str  # empty if the sender is not evicted, and only closes a bridge
    begun: ExchangeId  # the last exchange that the sender has begun


class Failure(NamedTuple):
    """The sender ends with an error that ends the whole run. It passes on the first such error that it knows of."""

    exit_code: int
    text: str
    rank: int = 0  # whose error it is


class Rumor(NamedTuple):
    """A node has gone, or is back. The version rises by one with each change, and the highest version holds."""

    node: int
    version: int

    @property
    def is_gone(self) -> bool:
        """Whether the rumor says that the node has gone, which an odd version does."""
        return self.version % 2 == 1


class Proposal(NamedTuple):
    """The sender will wait before this round until all nodes have agreed on a round. The highest proposal holds."""

    round: int
    is_agreed: bool = False
    wave: int = 0  # the number of the wave that finds out whether all nodes wait; 0 before the first wave


Electorate = tuple[int, list[int], list[int]]
"""The epoch of a view, its members, and the versions of the latest rumors about them at that time."""


class Report(NamedTuple):
    """What a node says once in an epoch of `trees/views.py`. Most fields are attributes of its `Views`."""

    node: int
    epoch: int
    version: int  # of the latest rumor about the node
    neighbors: tuple[int, ...]
    passes: int
    electorates: tuple[Electorate, ...]
    is_intact: bool  # whether the node still has the links with which it has entered its view
    is_confirmed: bool
    exits: tuple[tuple[int, int], ...]
    claims: tuple[int, ...]


Notice = Heartbeat | Expulsion | Departure | Failure | Rumor | Proposal | Report


class Standing(NamedTuple):
    """What a part of a divided job has to show. When two parts meet, the greater one keeps its step."""

    resumed_step: int = 0  # of the checkpoint from which the part's state descends
    is_job: bool = True  # by the rule of `survival/quorum.py`


class LinkRequest(NamedTuple):
    """The first message over a new link, from the node that asks for it."""

    incarnation: int  # of the sender
    earliest_round: int  # in which the sender can use the link
    is_return: bool  # whether the sender is evicted, and begins a new incarnation with this link
    resumed_step: int = 0
    is_job: bool = True

    @property
    def standing(self) -> Standing:
        """The standing of the sender's part."""
        return Standing(self.resumed_step, self.is_job)


class LinkAnswer(NamedTuple):
    """The answer to a `LinkRequest`."""

    incarnation: int  # of the node that answers
    first_round: int  # in which the link is used; NOT_NOW or NEVER if the request is refused
    granted_incarnation: int  # of the node that has asked
    resumed_step: int = 0  # as in the `Standing` of the node that answers


def describe_exclusion(node: int, round: int, reason: str) -> NodeEvent:
    """Return the event of a node that is evicted."""
    return NodeEvent(
        f"node {node} was evicted in round {round}: {reason}", "node_left_out", {"node": node, "round": round}
    )


def describe_return(node: int, model: str) -> NodeEvent:
    """Return the event of a node that is back; `model` says whose model it has."""
    return NodeEvent(f"node {node} rejoined with {model}", "node_back", {"node": node}, logging.INFO)
