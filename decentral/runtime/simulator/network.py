"""Links that break and are made anew, over a network that may delay, lose and duplicate messages.

Each end of a link passes messages on once and in the order of their numbers, until it is closed. The other end closes a
latency later, and what has not arrived by then is dropped. A partition holds messages back. A link takes no message of
an earlier one between the same nodes.

Every event concerns one node, so nodes may be simulated ahead of each other.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.simulator.packets import Observer, Packet
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes


@dataclass(slots=True, eq=False)
class LinkEnd:
    """A node's end of its link to a neighbor."""

    node: int
    neighbor: int
    number: int  # of the link
    is_open: bool = True
    is_admitted: bool = False  # until then, messages wait
    sent: int = 0
    due: int = 0  # number of the next message to pass on
    expected: dict[int, Packet] = field(default_factory=dict)  # sent here and not passed on, by number
    arrived: dict[int, Packet] = field(default_factory=dict)  # those of them that wait for their turn

    def is_duplicate(self, number: int) -> bool:
        """Whether a copy of a message has arrived before."""
        return number < self.due or number in self.arrived

    def is_outdated(self, link: int) -> bool:
        """Whether a message was sent over an earlier link."""
        return link != self.number


@dataclass
class Network:
    """The links of all nodes.

    Args:
        deliver: called with each message that an end passes on.
        on_close: called with node and neighbor when the node's end has closed.
        ends: of the newest links, by node and neighbor.
    """

    time: VirtualTime
    queue: EventQueue
    observer: Observer
    deliver: Callable[[Packet], None]
    on_close: Callable[[int, int], None]
    ends: dict[tuple[int, int], LinkEnd] = field(default_factory=dict)
    _links: int = field(default=0, init=False)

    def connect(self, node: int, neighbor: int, at_s: float) -> tuple[LinkEnd, LinkEnd]:
        """Link two nodes, in place of any earlier link; return their ends."""
        self._links += 1
        for edge in ((node, neighbor), (neighbor, node)):
            if edge in self.ends:
                self._close_end(self.ends[edge], at_s)
            self.ends[edge] = LinkEnd(*edge, self._links)
            self.observer.on_connect(*edge)
        return self.ends[node, neighbor], self.ends[neighbor, node]

    def admit(self, end: LinkEnd) -> None:
        """Begin to use a new link at one end."""
        end.is_admitted = True
        self.observer.on_link(end.node, end.neighbor)
        self._pass_on(end)

    def close(self, end: LinkEnd, other: LinkEnd, at_s: float) -> None:
        """Close one end of a link, and later the other one."""
        self._close_end(end, at_s)
        noticed_s = self.reachable_s(end.node, other.node, at_s + self.time.link(end.node, other.node).latency_s)
        self._schedule(noticed_s, other.node, partial(self._close_end, other))

    def reachable_s(self, node: int, other: int, at_s: float) -> float:  # noqa: ARG002
        """Return the first time from `at_s` on at which no partition separates two nodes; this network has none."""
        return at_s

    def send(self, packet: Packet, at_s: float) -> int:
        """Send a message, or drop it if its sender has no link; return the bytes sent."""
        sender = packet.sender
        receiver = packet.receiver
        if (sender, receiver) not in self.ends:
            raise RuntimeError(f"node {sender} sent a message to node {receiver}, which is not its neighbor")
        own = self.ends[sender, receiver]
        other = self.ends[receiver, sender]
        self.observer.on_send(packet)
        if not (own.is_open and own.is_admitted):
            self.observer.on_drop(packet)
            return 0
        if other.is_open:
            other.expected[own.sent] = packet
        else:
            self.observer.on_drop(packet)
        nbytes = HEADER_BYTES + payload_bytes(packet.payload)
        found = self.time.transfer(sender, receiver, nbytes, at_s)
        for _ in range(found.tries - len(found.arrivals_s)):
            self.observer.on_fault("loss", receiver)
        arrive = partial(self._arrive, packet, own.number, own.sent)
        for arrival_s in self._disturb(packet, [*found.arrivals_s], at_s):
            if (held_s := self.reachable_s(sender, receiver, arrival_s)) > arrival_s:
                self.observer.on_fault("partition", receiver)
            self._schedule(held_s, receiver, arrive)
        own.sent += 1
        return nbytes * found.tries

    def _disturb(self, packet: Packet, arrivals_s: list[float], at_s: float) -> list[float]:  # noqa: ARG002
        """Return the times at which copies of a message arrive; a subclass may add faults here."""
        return arrivals_s

    def _arrive(self, packet: Packet, link: int, number: int, _at_s: float) -> None:
        end = self.ends[packet.receiver, packet.sender]
        if not end.is_open:
            return
        if end.is_outdated(link):
            self.observer.on_fault("old incarnation", end.node)
        elif end.is_duplicate(number):
            self.observer.on_fault("duplication", end.node)
        else:
            if number < max(end.arrived, default=0):
                self.observer.on_fault("reordering", end.node)
            end.arrived[number] = packet
            self._pass_on(end)

    def _pass_on(self, end: LinkEnd) -> None:
        while end.is_admitted and end.arrived and (number := min(end.arrived)) <= end.due:
            end.due += 1
            end.expected.pop(number, None)
            self.deliver(end.arrived.pop(number))

    def _close_end(self, end: LinkEnd, _at_s: float) -> None:
        if not end.is_open:
            return
        end.is_open = False
        for packet in end.expected.values():
            self.observer.on_drop(packet)
        end.expected.clear()
        end.arrived.clear()
        self.on_close(end.node, end.neighbor)

    def _schedule(self, at_s: float, node: int, action: Callable[[float], None]) -> None:
        self.queue.schedule(at_s, Phase.ARRIVE, node, action, cancellable=False)
