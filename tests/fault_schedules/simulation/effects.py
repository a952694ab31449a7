"""Answers the effects by which a method communicates, over the links of a simulated process.

Unlike on a real link, every push is sent, however busy the link is: the only slot is the receiver's.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Any, NamedTuple

from decentral.interface.peer import (
    SENDER_DIED,
    Arrival,
    Collect,
    Effect,
    Exchange,
    ExchangeMessages,
    Message,
    Mix,
    Now,
    Payload,
    Poll,
    Post,
    Push,
    Receive,
    Respond,
    Send,
    Ticket,
    first_tensors,
    weighted_sum,
)
from decentral.runtime.survival.protocol.notices import ExchangeId
from decentral.runtime.transport.frames import FrameError
from decentral.runtime.transport.links import CLOSED
from decentral.runtime.transport.payload_checks import check_alike, check_values, kind_of
from tests.fault_schedules.simulation.links import Delivery, Link, Packet
from tests.fault_schedules.simulation.observer import Observer
from tests.fault_schedules.simulation.process import Process, Script


class _Posted(NamedTuple):
    """An exchange that has begun; it does not go on over a newer link."""

    messages: ExchangeMessages
    exchange: ExchangeId
    links: list[Link]


class Effects:
    """The exchanges, messages and pushes of one process.

    Args:
        decode: returns the numbers that a payload stands for.
    """

    def __init__(self, process: Process, decode: Callable[[Payload], Payload]) -> None:
        self._process = process
        self._network = process.network
        self._membership = process.membership
        self._decode = decode
        self._round = 0
        self._exchanges = 0  # begun in this round
        self._posted: dict[Ticket, _Posted] = {}

    def begin_round(self, round: int) -> None:
        self._round = round
        self._exchanges = 0

    def answer(self, effect: Effect[Any]) -> Script[object]:
        match effect:
            case Post():
                return self._post(effect.messages)
            case Collect():
                return (yield from self._collect(effect.ticket))
            case Exchange():
                return (yield from self._collect(self._post(effect.messages)))
            case Mix():
                received = yield from self._collect(self._post(effect.messages))
                row = effect.row.without(self._membership.lost)
                weighted_sum(row.weights, first_tensors(self._process.number, effect.x, received), out=effect.x)
            case Send():
                self._send({effect.to: effect.payload}, (kind_of(effect.payload, effect.kinds, self._process.number),))
            case Receive() if effect.until_s == inf:
                return (yield from self._receive(effect))
            case Push():
                self._send(effect.to, (effect.step, effect.adds))
            case Poll():
                return (yield from self._poll(effect))
            case Respond():
                self._process.responses.respond(effect)
            case Now():
                return self._network.now_s - self._network.origin_s
            case _:
                raise TypeError(f"the simulation does not answer this {type(effect).__name__}")
        return None

    def _send(self, payloads: Mapping[int, Payload], tag: tuple[int, ...]) -> None:
        for receiver, payload in payloads.items():
            copy = tuple(tensor.clone() for tensor in payload)
            packet = Packet(self._process.number, receiver, tag, copy, self._round)
            self._network.tell(Observer.on_send, packet)
            if receiver not in self._membership.lost:
                self._membership.edges[receiver].send_data(packet)

    def _accept(self, packet: Packet, like: Payload | None) -> bool:
        """Check a message's numbers, and refuse its sender if they are wrong; without `like`, they must be finite."""
        try:
            numbers = self._decode(packet.payload)
            if like is None:
                check_values(numbers, numbers, None)
            else:
                check_values(numbers, self._decode(like), self._network.transport.max_magnitude)
        except (FrameError, ValueError) as error:
            self._network.tell(Observer.on_refusal, self._process, packet)
            self._membership.refuse({packet.sender: str(error)})
            return False
        self._network.tell(Observer.on_take, packet)
        return True

    def _post(self, messages: ExchangeMessages) -> Ticket:
        exchange = self._round, self._exchanges
        self._exchanges += 1
        self._membership.begin_exchange(exchange)
        self._send(messages.to, exchange)
        partners = {*messages.sources, *messages.to}
        links = [link for link in self._process.list_links() if link.neighbor in partners]
        ticket = Ticket()
        self._posted[ticket] = _Posted(messages, exchange, sorted(links, key=lambda link: link.neighbor))
        return ticket

    def _collect(self, ticket: Ticket) -> Script[dict[int, Payload]]:
        messages, exchange, links = self._posted.pop(ticket)
        received = {}
        for link in filter(self._process.is_current, links):
            neighbor = link.neighbor
            packet = (yield from self._await_part(link, exchange)) if neighbor in messages.sources else None
            if packet is not None:
                check_alike(packet.payload, messages.like, neighbor, self._process.number)
                if self._accept(packet, messages.to.get(neighbor, messages.like)):
                    received[neighbor] = packet.payload
            elif link.is_broken:
                self._membership.lose(neighbor, CLOSED)
        return received

    def _await_part(self, link: Link, exchange: ExchangeId) -> Script[Packet | None]:
        """Wait for a neighbor's part of an exchange; return None if the link breaks before."""
        self._membership.begin_wait(link.neighbor, exchange, self._network.transport.timeout_s)
        while (delivery := self._find_part(link, exchange)) is None and not link.is_broken:
            yield None
        self._membership.end_wait(delivery is not None)
        if delivery is None:
            return None
        self._process.inbox.remove(delivery)
        return delivery.packet

    def _find_part(self, link: Link, exchange: ExchangeId) -> Delivery | None:
        parts = (each for each in self._process.inbox.list_readable() if each.link is link and each.packet)
        return next((each for each in parts if each.packet.tag == exchange), None)

    def _receive(self, effect: Receive) -> Script[Message | None]:
        membership = self._membership
        while membership.policy.is_asynchronous or not membership.is_left_out:
            if (delivery := self._process.inbox.pop(self._round)) is not None:
                link, packet = delivery
                if packet is not None and self._accept(packet, None):
                    return Message(packet.sender, packet.tag[0], packet.payload)
                membership.lose(link.neighbor, CLOSED)
                return Message(link.neighbor, SENDER_DIED, ())
            if not effect.wait:
                return None
            yield None
        return Message(self._process.number, SENDER_DIED, ())

    def _poll(self, effect: Poll) -> Script[dict[int, Arrival]]:
        inbox = self._process.inbox
        while effect.wait and not inbox.list_readable():
            yield None
        taken: dict[int, Arrival] = {}
        while (delivery := inbox.pop()) is not None:
            link, packet = delivery
            if packet is None:
                self._membership.lose(link.neighbor, CLOSED)
            elif self._accept(packet, effect.like):
                step, adds = packet.tag
                payload = packet.payload
                if adds and packet.sender in taken:
                    payload = tuple(a + b for a, b in zip(taken[packet.sender].payload, payload, strict=True))
                taken[packet.sender] = Arrival(payload, step, self._network.now_s)
        return dict(sorted(taken.items()))
