"""What the memberships of two neighbors tell each other, beside the method's messages."""

from typing import NamedTuple

ExchangeId = tuple[int, int]
"""The round of an exchange, and its number in that round."""
NO_EXCHANGE: ExchangeId = -1, 0
EVERY_EXCHANGE: ExchangeId = 2**62, 0
NOT_NOW, NEVER = -1, -2
"""Refusals, in place of a round."""


class Heartbeat(NamedTuple):
    """The sender's process runs."""

    begun: ExchangeId = NO_EXCHANGE  # its last exchange
    is_stuck: bool = False  # whether it has computed for `timeout_s`
    awaited: ExchangeId = NO_EXCHANGE  # in which it waits for the receiver
    waited_s: float = 0.0


class Expulsion(NamedTuple):
    """The sender goes on without the receiver, which is thereby left out."""

    line: str  # for the user


class Departure(NamedTuple):
    """The sender is left out, and begins no further exchange."""

    line: str  # empty if it only closes a bridge
    begun: ExchangeId


class Failure(NamedTuple):
    """The sender ends with an error that ends the run."""

    exit_code: int  # of the first such error that it knows of
    text: str


class Rumor(NamedTuple):
    """Some node has gone, if the version is odd, or is back. The highest version holds."""

    node: int
    version: int


class Proposal(NamedTuple):
    """The sender waits before this round, until all have agreed on one. The highest proposal holds."""

    round: int
    is_agreed: bool = False
    wave: int = 0  # that finds out whether all wait; 0 before the first


Notice = Heartbeat | Expulsion | Departure | Failure | Rumor | Proposal


class LinkRequest(NamedTuple):
    """The first words over a new link."""

    incarnation: int
    earliest_round: int
    is_return: bool  # whether the sender is left out, and begins an incarnation with this link


class LinkAnswer(NamedTuple):
    """The answer to them."""

    incarnation: int
    first_round: int  # that uses the link, or a refusal
    granted_incarnation: int  # of the node that has asked
