"""Faults of a simulated network, and the interface of an observer that checks what becomes of each message."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from decentral.interface.peer import SENDER_DIED, Payload


class Partition(NamedTuple):
    """A time in which nothing passes between the nodes of `side` and the others."""

    side: Collection[int]
    from_s: float
    until_s: float = inf

    def separates(self, node: int, other: int) -> bool:
        """Whether two nodes are on different sides."""
        return (node in self.side) != (other in self.side)


class Corruption(NamedTuple):
    """From `at_s` on, the first message of `node` has `value` in place of a number; if compressed, all bits set."""

    node: int
    at_s: float
    value: float


@dataclass(frozen=True)
class NetworkFaults:
    """Faults besides the crashes and lost messages of `VirtualTime`; none by default.

    Attributes:
        seed: of the draws for each message.
        delayed: share of messages that take up to `delay_s` longer, so that later ones may overtake them.
        duplicated: share of messages of which a copy arrives up to `delay_s` later.
        until_s: time from which messages are neither delayed nor duplicated.
    """

    seed: int = 0
    delayed: float = 0.0
    duplicated: float = 0.0
    delay_s: float = 0.0
    until_s: float = inf
    partitions: Sequence[Partition] = ()
    corruptions: Sequence[Corruption] = ()


@dataclass(slots=True, eq=False)
class Packet:
    """A message on its way; all copies of it are the same object."""

    sender: int
    receiver: int
    tag: tuple[int, ...]  # round and number of an exchange; kind of a message; step of a push, and whether it adds
    payload: Payload

    @property
    def is_death_notice(self) -> bool:
        """Whether nobody sent it: it tells the receiver that it has lost the sender."""
        return self.tag == (SENDER_DIED,)


class Observer:
    """Is told what happens in a simulation with faults; this base class ignores it."""

    def on_send(self, packet: Packet) -> None:
        """A method has sent a message, which no fault has changed yet."""

    def on_take(self, packet: Packet) -> None:
        """The receiver's method is about to get a message."""

    def on_drop(self, packet: Packet) -> None:
        """A message will never be taken."""

    def on_connect(self, node: int, neighbor: int) -> None:
        """A node gets a new link to a neighbor, which it does not use yet."""

    def on_link(self, node: int, neighbor: int) -> None:
        """A node begins to use a new link to a neighbor."""

    def on_close(self, node: int, neighbor: int) -> None:
        """A node's end of its link to a neighbor has closed."""

    def on_fault(self, kind: str, node: int) -> None:
        """A fault has had an effect at a node."""

    def on_down(self, node: int) -> None:
        """A node has crashed, or was left out."""

    def on_step(self, node: int) -> None:
        """A node has finished a step."""

    def on_event(self, at_s: float) -> None:
        """An event is over, with all that a method did in it."""
