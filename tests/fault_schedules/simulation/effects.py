"""Stand-ins for the classes of `transport/messaging/`, which carry a method's exchanges, messages and pushes.

The real `SurvivingDriver` calls them, and the real classes document their methods. Unlike on a real link, every push is
sent, however busy the link is: the only slot is the receiver's. No wait for a message has a timeout.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import NamedTuple

from torch import Tensor

from decentral.interface.peer import (
    SENDER_DIED,
    Arrival,
    ExchangeMessages,
    Message,
    Mix,
    Payload,
    Poll,
    Push,
    Receive,
    Send,
    Ticket,
    first_tensors,
    weighted_sum,
)
from decentral.runtime.survival.protocol.notices import ExchangeId
from decentral.runtime.transport.frames import FrameError
from decentral.runtime.transport.links import CLOSED
from decentral.runtime.transport.neighbors import Neighbors
from decentral.runtime.transport.payload_checks import check_alike, check_values, kind_of
from tests.fault_schedules.simulation.links import Delivery, Link, Packet
from tests.fault_schedules.simulation.observer import Observer
from tests.fault_schedules.simulation.threads import get_thread


class Channel:
    """Sends and checks the messages of the process whose thread builds it."""

    def __init__(self, neighbors: Neighbors) -> None:
        self.process = get_thread().process
        self.is_asynchronous = False
        self._neighbors = neighbors
        self._network = self.process.network
        self._membership = self.process.membership

    @property
    def round(self) -> int:
        """The round for which messages are sent and due."""
        return 0 if self.is_asynchronous else self._membership.round

    def update(self) -> None:
        """Do nothing, since the inbox follows the membership by itself."""

    def release(self) -> None:
        """Do nothing, since there are no frames."""

    def count_frames(self) -> tuple[int, int]:
        links = [link for link in self.process.list_links() if link.has_goodbye or not link.is_broken]
        return sum(link.sent_count for link in links), sum(link.read_count for link in links)

    def send(self, payloads: Mapping[int, Payload], tag: tuple[int, ...]) -> None:
        for receiver, payload in payloads.items():
            copy = tuple(tensor.clone() for tensor in payload)
            packet = Packet(self.process.number, receiver, tag, copy, self.round)
            self._network.tell(Observer.on_send, packet)
            if receiver not in self._membership.lost:
                self._membership.edges[receiver].send_data(packet)

    def accept(self, packet: Packet, like: Payload | None) -> bool:
        """Check a message's numbers, and refuse its sender if they are wrong; without `like`, they must be finite."""
        decode = self._neighbors.decode
        try:
            numbers = decode(packet.payload, self.round)
            if like is None:
                check_values(numbers, numbers, None)
            else:
                check_values(numbers, decode(like, self.round), self._network.transport.max_magnitude)
        except (FrameError, ValueError) as error:
            self._network.tell(Observer.on_refusal, self.process, packet)
            self._membership.refuse({packet.sender: str(error)})
            return False
        self._network.tell(Observer.on_take, packet)
        return True


class _Posted(NamedTuple):
    """An exchange that has begun; it does not go on over a newer link."""

    messages: ExchangeMessages
    exchange: ExchangeId
    links: list[Link]


class Exchanges:
    """The effects Exchange, Post, Collect and Mix."""

    def __init__(self, neighbors: Neighbors, *_: object) -> None:
        self.is_used = False
        self._neighbors = neighbors
        self._channel = Channel(neighbors)
        self._process = self._channel.process
        self._membership = self._process.membership
        self._sequence = 0  # exchanges begun in this round
        self._posted: dict[Ticket, _Posted] = {}

    def begin_round(self) -> None:
        self._sequence = 0

    def end_round(self) -> None:
        """Do nothing, since there are no frames to release."""

    def post(self, messages: ExchangeMessages, overlapped: bool = False, has_more: bool = False) -> Ticket:
        self.is_used = True
        exchange = self._membership.round, self._sequence
        self._sequence += 1
        self._neighbors.begin_exchange(exchange)
        self._channel.send(messages.to, exchange)
        partners = {*messages.sources, *messages.to}
        links = [link for link in self._process.list_links() if link.neighbor in partners]
        ticket = Ticket()
        self._posted[ticket] = _Posted(messages, exchange, sorted(links, key=lambda link: link.neighbor))
        return ticket

    def collect(self, ticket: Ticket, kind: str = "") -> Mapping[int, Payload]:
        if ticket.received is not None:
            return ticket.received
        messages, exchange, links = self._posted.pop(ticket)
        received = {}
        for link in filter(self._process.is_current, links):
            neighbor = link.neighbor
            packet = self._await_part(link, exchange) if neighbor in messages.sources else None
            if packet is not None:
                check_alike(packet.payload, messages.like, neighbor, self._process.number)
                if self._channel.accept(packet, messages.to.get(neighbor, messages.like)):
                    received[neighbor] = packet.payload
            elif link.is_broken:
                self._membership.lose(neighbor, CLOSED)
        return received

    def mix(self, effect: Mix) -> None:
        received = self.collect(self.post(effect.messages))
        row = effect.row.without(self._membership.lost)
        weighted_sum(row.weights, first_tensors(self._process.number, effect.x, received), out=effect.x)

    def finish(self) -> None:
        for ticket in [*self._posted]:
            ticket.received = self.collect(ticket)

    def close(self) -> None:
        self._neighbors.close()

    def _await_part(self, link: Link, exchange: ExchangeId) -> Packet | None:
        """Wait for a neighbor's part of an exchange; return None if the link breaks before."""
        self._membership.begin_wait(link.neighbor, exchange, self._process.network.transport.timeout_s)
        self._process.news.wait_for(lambda: link.is_broken or self._find_part(link, exchange))
        delivery = self._find_part(link, exchange)
        self._membership.end_wait(delivery is not None)
        if delivery is None:
            return None
        self._process.inbox.remove(delivery)
        return delivery.packet

    def _find_part(self, link: Link, exchange: ExchangeId) -> Delivery | None:
        parts = (each for each in self._process.inbox.list_readable() if each.link is link and each.packet)
        return next((each for each in parts if each.packet.tag == exchange), None)


class _Reader:
    """What messages and pushes have in common."""

    def __init__(self, channel: Channel, *_: object) -> None:
        self.is_used = False
        self.is_waiting = False
        self._channel = channel
        self._process = channel.process
        self._membership = channel.process.membership
        self._inbox = channel.process.inbox

    def _open(self) -> None:
        self.is_used = True
        self._process.has_readers = True

    def _wait_for(self, has_arrived: Callable[[], object], is_over: Callable[[], bool]) -> None:
        self.is_waiting = True
        self._process.news.wait_for(lambda: has_arrived() or is_over())
        self.is_waiting = False

    def wake(self) -> None:
        self._process.news.notify()

    def discard_all(self) -> None:
        while self.is_used and self._inbox.pop() is not None:
            pass

    def close(self, graceful: bool) -> None:
        self._process.say_goodbye(graceful and self.is_used)


class NodeMessages(_Reader):
    """The effects Send and Receive."""

    def end_round(self) -> None:
        """Do nothing, since there are no frames to release."""

    release = end_round

    def allocate(self, to: int, like: Payload) -> Tensor:
        return like[0].new_empty(like[0].shape)

    def send(self, effect: Send) -> None:
        self._open()
        kind = kind_of(effect.payload, effect.kinds, self._process.number)
        self._channel.send({effect.to: effect.payload}, (kind,))

    def receive(self, effect: Receive, is_over: Callable[[], bool], *_: float) -> Message | None:
        assert effect.until_s == inf, "the simulation has no waits for a message until a given time"
        self._open()
        round = self._channel.round
        if effect.wait:
            self._wait_for(lambda: self._inbox.find_due(round), is_over)
        if (delivery := self._inbox.pop(round)) is None:
            return None
        link, packet = delivery
        if packet is not None and self._channel.accept(packet, None):
            return Message(packet.sender, packet.tag[0], packet.payload)
        self._membership.lose(link.neighbor, CLOSED)
        return Message(link.neighbor, SENDER_DIED, ())


class Pushes(_Reader):
    """The effects Push and Poll."""

    def push(self, effect: Push) -> None:
        self._open()
        self._channel.send(effect.to, (effect.step, effect.adds))

    def poll(self, effect: Poll, is_over: Callable[[], bool], *_: float) -> dict[int, Arrival]:
        self._open()
        if effect.wait:
            self._wait_for(self._inbox.list_readable, is_over)
        taken: dict[int, Arrival] = {}
        while (delivery := self._inbox.pop()) is not None:
            link, packet = delivery
            if packet is None:
                self._membership.lose(link.neighbor, CLOSED)
            elif self._channel.accept(packet, effect.like):
                step, adds = packet.tag
                payload = packet.payload
                if adds and packet.sender in taken:
                    payload = tuple(a + b for a, b in zip(taken[packet.sender].payload, payload, strict=True))
                taken[packet.sender] = Arrival(payload, step, self._process.network.now_s)
        return dict(sorted(taken.items()))

    def check_neighbors(self, _kind: str) -> None:
        self.discard_all()
        self._process.lose_broken_links()

    def count_unread_windows(self) -> int:
        return 0
