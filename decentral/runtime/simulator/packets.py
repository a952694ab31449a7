"""The messages of `network.py`."""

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
