"""Single messages and pushes on their way: each copy is an event, and the first to arrive is passed on."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.simulator.sequence_numbers import SequenceNumbers
from decentral.runtime.simulator.tcp_headers import count_charged_bytes


@dataclass
class Deliveries:
    """What all links carry.

    Args:
        bytes_sent: the driver's count, by node.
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
        """Send a message; `deliver` is called with the time of its arrival, if it ever arrives.

        Args:
            is_fragment: whether a method may make it short at will, so that its packets' headers must count.
        """
        found = self.time.transfer(sender, receiver, count_charged_bytes(nbytes) if is_fragment else nbytes, at_s)
        self.bytes_sent[sender] += nbytes * found.tries
        arrive = partial(self._arrive, sender, receiver, self.numbers.next(sender, receiver), deliver)
        for arrival_s in found.arrivals_s:
            self.queue.schedule(arrival_s, Phase.ARRIVE, receiver, arrive, cancellable=False)

    def _arrive(self, sender: int, receiver: int, number: int, deliver: Callable[[float], None], at_s: float) -> None:
        if self.numbers.is_new(sender, receiver, number):
            deliver(at_s)
        else:
            self.on_duplicate(receiver, sender, number)
