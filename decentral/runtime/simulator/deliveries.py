"""Delivers the simulator's messages, pushes and fragments of streams in virtual time.

These links may lose messages, but never break: a sender tries until it is acknowledged, or an end stays down for good.
A message whose acknowledgment is lost is sent again, so several copies may arrive. Each arrival is an event, and only
the first copy is passed on.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.simulator.sequence_numbers import SequenceNumbers
from decentral.runtime.simulator.tcp_headers import count_charged_bytes


@dataclass
class Deliveries:
    """Sends messages over the links of all nodes, and schedules their arrivals.

    Args:
        bytes_sent: the driver's count by node, to which every try of a message is added.
        on_duplicate: called with receiver, sender and number of a message that has arrived before.
    """

    time: VirtualTime
    queue: EventQueue
    bytes_sent: dict[int, int]
    on_duplicate: Callable[[int, int, int], None] = lambda *_: None
    numbers: SequenceNumbers = field(default_factory=SequenceNumbers)

    def send(
        self,
        sender: int,
        receiver: int,
        nbytes: int,
        at_s: float,
        deliver: Callable[[float], None],
        *,
        is_fragment: bool = False,
    ) -> None:
        """Send a message at `at_s`; `deliver` is called with the time of its first arrival, if it ever arrives.

        Args:
            is_fragment: whether the message is a fragment of a stream. A method may choose very short fragments, so the
                headers of their TCP packets take time on the link too. They are not added to `bytes_sent`.
        """
        charged_bytes = count_charged_bytes(nbytes) if is_fragment else nbytes
        transfer = self.time.transfer(sender, receiver, charged_bytes, at_s)
        self.bytes_sent[sender] += nbytes * transfer.tries
        number = self.numbers.next(sender, receiver)
        arrive = partial(self._arrive, sender, receiver, number, deliver)
        for arrival_s in transfer.arrivals_s:
            self.queue.schedule(arrival_s, Phase.ARRIVE, receiver, arrive, cancellable=False)

    def _arrive(self, sender: int, receiver: int, number: int, deliver: Callable[[float], None], at_s: float) -> None:
        if self.numbers.is_new(sender, receiver, number):
            deliver(at_s)
        else:
            self.on_duplicate(receiver, sender, number)
