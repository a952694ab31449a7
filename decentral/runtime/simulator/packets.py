"""The messages of a simulated network, and the interface of an observer that checks what becomes of each."""

from dataclasses import dataclass

from decentral.interface.peer import SENDER_DIED, Payload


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
