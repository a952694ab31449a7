"""Simulated links that break and are made anew, over a network that may delay, lose and duplicate messages.

Each end of a link passes every message on once, in the order of sending, until the end is closed. The other end closes
one latency later, and messages that have not arrived by then are dropped. A partition of the network holds messages
back. A new link never takes a message that was sent over an earlier link between the same nodes.

Every event concerns only one node, so nodes may be simulated ahead of each other. `Cluster` owns the network.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.simulator.packets import Packet
from decentral.runtime.transport.frames import count_frame_bytes


@dataclass(slots=True, eq=False)
class LinkEnd:
    """A node's end of its link to a neighbor."""

    node: int
    neighbor: int
    number: int  # of the link, the same at both ends; each new link has a new number
    is_open: bool = True
    is_admitted: bool = False  # whether the node uses the link yet; until then, arrived messages wait
    sent: int = 0  # messages sent from this end
    due: int = 0  # number of the next message to pass on
    expected: dict[int, Packet] = field(default_factory=dict)  # sent to this end and not passed on, by number
    arrived: dict[int, Packet] = field(default_factory=dict)  # the expected packets that have arrived, by number

    def is_duplicate(self, number: int) -> bool:
        """Whether a copy of the message with this number has arrived before."""
        return number < self.due or number in self.arrived

    def is_outdated(self, link: int) -> bool:
        """Whether `link`, the number of the link over which a message was sent, is that of an earlier link."""
        return link != self.number


@dataclass
class Network:
    """The links of all nodes.

    Args:
        deliver: called with each message that an end passes on.
        on_close: called with node and neighbor when the node's end has closed.
        ends: by node and neighbor, the node's end of their newest link.
    """

    time: VirtualTime
    queue: EventQueue
    deliver: Callable[[Packet], None]
    on_close: Callable[[int, int], None]
    ends: dict[tuple[int, int], LinkEnd] = field(default_factory=dict)
    _link_count: int = field(default=0, init=False)

    def connect(self, node: int, neighbor: int, at_s: float) -> tuple[LinkEnd, LinkEnd]:
        """Link two nodes, in place of any earlier link; return their ends."""
        self._link_count += 1
        for edge in ((node, neighbor), (neighbor, node)):
            if edge in self.ends:
                self._close_end(self.ends[edge], at_s)
            self.ends[edge] = LinkEnd(*edge, self._link_count)
        return self.ends[node, neighbor], self.ends[neighbor, node]

    def admit(self, end: LinkEnd) -> None:
        """Begin to use a new link at one end."""
        end.is_admitted = True
        self._pass_on(end)

    def close(self, end: LinkEnd, other: LinkEnd, at_s: float) -> None:
        """Close `end` now, and the `other` end of its link when the news reaches it."""
        self._close_end(end, at_s)
        latency_s = self.time.link(end.node, other.node).latency_s
        noticed_s = self.reachable_s(end.node, other.node, at_s + latency_s)
        self._schedule(noticed_s, other.node, partial(self._close_end, other))

    def reachable_s(self, node: int, other: int, at_s: float) -> float:  # noqa: ARG002
        """Return the first time from `at_s` on at which no partition separates two nodes; this network has none."""
        return at_s

    def send(self, packet: Packet, at_s: float) -> int:
        """Send a message, or drop it if its sender's end is not in use; return the bytes sent in all tries."""
        sender = packet.sender
        receiver = packet.receiver
        if (sender, receiver) not in self.ends:
            raise RuntimeError(f"node {sender} sent a message to node {receiver}, which is not its neighbor")
        sending_end = self.ends[sender, receiver]
        receiving_end = self.ends[receiver, sender]
        if not (sending_end.is_open and sending_end.is_admitted):
            return 0
        if receiving_end.is_open:
            receiving_end.expected[sending_end.sent] = packet
        nbytes = count_frame_bytes(packet.payload)
        transfer = self.time.transfer(sender, receiver, nbytes, at_s)
        arrive = partial(self._arrive, packet, sending_end.number, sending_end.sent)
        for arrival_s in transfer.arrivals_s:
            self._schedule(self.reachable_s(sender, receiver, arrival_s), receiver, arrive)
        sending_end.sent += 1
        return nbytes * transfer.tries

    def _arrive(self, packet: Packet, link: int, number: int, _at_s: float) -> None:
        end = self.ends[packet.receiver, packet.sender]
        if end.is_open and not end.is_outdated(link) and not end.is_duplicate(number):
            end.arrived[number] = packet
            self._pass_on(end)

    def _pass_on(self, end: LinkEnd) -> None:
        """Deliver the messages that have arrived at an end in the order of their numbers, up to the first gap."""
        while end.is_admitted and end.arrived:
            number = min(end.arrived)
            if number > end.due:
                return
            end.due += 1
            end.expected.pop(number, None)
            self.deliver(end.arrived.pop(number))

    def _close_end(self, end: LinkEnd, _at_s: float) -> None:
        if not end.is_open:
            return
        end.is_open = False
        end.expected.clear()
        end.arrived.clear()
        self.on_close(end.node, end.neighbor)

    def _schedule(self, at_s: float, node: int, action: Callable[[float], None]) -> None:
        self.queue.schedule(at_s, Phase.ARRIVE, node, action, cancellable=False)
