"""The messages of `network.py`, and the hooks by which a test observes what becomes of each message."""

from dataclasses import dataclass

from decentral.interface.peer import SENDER_DIED, Payload


@dataclass(slots=True, eq=False)
class Packet:
    """A message on its way; all copies of it are the same object.

    Attributes:
        tag: what the payload belongs to. For an exchange, its round and number; for a single message, its kind; for a
            push, the sender's step and whether the push adds to the previous one.
    """

    sender: int
    receiver: int
    tag: tuple[int, ...]
    payload: Payload

    @property
    def is_death_notice(self) -> bool:
        """Whether the packet was not sent, but put into the inbox to tell the receiver that it has lost the sender."""
        return self.tag == (SENDER_DIED,)


class Observer:
    """Hooks that a simulation with faults calls, so that tests can check invariants. By default they do nothing."""

    def on_send(self, packet: Packet) -> None:
        """Called when a method has sent a message, before any fault changes the message."""

    def on_take(self, packet: Packet) -> None:
        """Called when the receiver's method is about to get a message."""

    def on_drop(self, packet: Packet) -> None:
        """Called when it is certain that a message will never be taken."""

    def on_connect(self, node: int, neighbor: int) -> None:
        """Called when a node gets a new link to a neighbor, which it does not use yet."""

    def on_link(self, node: int, neighbor: int) -> None:
        """Called when a node begins to use a new link to a neighbor."""

    def on_close(self, node: int, neighbor: int) -> None:
        """Called when a node's end of its link to a neighbor has closed."""

    def on_fault(self, kind: str, node: int) -> None:
        """Called when a fault, such as "loss" or "crash", has had an effect at a node."""

    def on_down(self, node: int) -> None:
        """Called when a node has crashed, or was left out."""

    def on_step(self, node: int) -> None:
        """Called when a node has finished a step."""

    def on_event(self, at_s: float) -> None:
        """Called when an event is over, with all that a method did in it."""
