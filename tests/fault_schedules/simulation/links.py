"""The link between two processes, as TCP carries it: in order, held up by partitions, and silent if a host is off."""

import json
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from decentral.interface.effects import Payload
from decentral.runtime.survival.protocol.edges import Edge
from decentral.runtime.survival.protocol.notices import Notice
from decentral.runtime.transport.control_links import NO_DATA
from decentral.runtime.transport.links import CLOSED
from tests.fault_schedules.simulation.observer import Observer
from tests.fault_schedules.simulation.threads import Event

if TYPE_CHECKING:
    from tests.fault_schedules.simulation.process import Process


@dataclass(eq=False)
class Packet:
    """A method's message.

    Attributes:
        tag: of an exchange, its round and number; of a single message, its kind; of a push, its step and `adds`.
        round: before which the receiver does not get it.
    """

    sender: int
    receiver: int
    tag: tuple[int, ...]
    payload: Payload
    round: int = 0
    is_damaged: bool = False


class CollectiveLink:
    """Stands in for the `ControlLink` over which a `SurvivingGroup` talks to one neighbor."""

    def __init__(self, link: "Link") -> None:
        self.neighbor = link.neighbor
        self.has_ended = link.has_ended
        self.last_s = 0.0  # when the last message of this end arrives
        self._link = link

    def __hash__(self) -> int:
        return self.neighbor  # the group iterates over sets of links, whose order must not depend on addresses

    def send(self, fields: Sequence[Any], data: Tensor = NO_DATA) -> None:
        link = self._link
        if not link.is_broken:
            network = link.process.network
            at_s = max(network.now_s + network.draw_delay_s(), self.last_s)
            content = data.view(torch.uint8).clone() if data.numel() else NO_DATA
            self.last_s = link.transmit(at_s, link.other.collective.receive, json.loads(json.dumps(fields)), content)

    def receive(self, fields: list[Any], data: Tensor = NO_DATA) -> None:
        """Pass a message to the group, if the process has one; empty fields stand for the end of the link."""
        process = self._link.process
        if process.is_alive and process.group is not None and not self._link.is_broken:
            process.group.receive(self, fields, data)


class Link(Edge):
    """One process's end of a link, in place of a `RankEdge`.

    Notices, the method's messages and those of collectives travel apart, and the link's end follows all three.

    Attributes:
        in_flight: the number of the method's messages on their way to this end.
        unread: the number of those in the inbox.
        is_used: whether the membership has admitted the link.
        is_broken: whether this end is closed, or has seen the other one close.
        has_goodbye: whether the neighbor has said that it ends normally.
    """

    other: "Link"
    name = "simulated"

    def __init__(self, process: "Process", neighbor: int) -> None:
        super().__init__(neighbor)
        self.process = process
        self.in_flight = 0
        self.unread = 0
        self.sent_count = 0
        self.read_count = 0
        self.is_used = False
        self.is_broken = False
        self.has_goodbye = False
        self.has_ended = Event()
        self.link = self
        self.collective = CollectiveLink(self)
        self._network = process.network
        self._notice_s = 0.0  # when the last notice of this end arrives
        self._data_s = 0.0  # the same of its last message

    @classmethod
    def build(cls, one: "Process", other: "Process") -> "Link":
        """Build both ends of a link, and return the end of `one`."""
        link = cls(one, other.number)
        link.other = cls(other, one.number)
        link.other.other = link
        return link

    def transmit(self, at_s: float, action: Callable[..., None], *values: Any) -> float:
        """Call `action` at the other end at `at_s`, or after the partitions at that time; return when."""
        at_s = self._network.find_open_s(self.process.number, self.neighbor, at_s)
        if self.process.host.is_up:
            self._network.call_at(at_s, action, *values)
        return at_s

    def send(self, notice: Notice) -> None:
        at_s = max(self._network.now_s + self._network.draw_delay_s(), self._notice_s)
        self._notice_s = self.transmit(at_s, self.other._receive, notice)

    def send_data(self, packet: Packet) -> None:
        self.sent_count += 1
        if not (self.is_broken or self.other.is_broken):
            self.other.in_flight += 1
            at_s = max(self._network.draw_arrival_s(self, packet), self._data_s)
            self._data_s = self.transmit(at_s, self.other._receive_data, packet)

    def send_goodbye(self) -> None:
        at_s = max(self._network.draw_arrival_s(self, None), self._data_s)
        self._data_s = self.transmit(at_s, self.other._receive_goodbye)

    def close(self) -> None:
        if not self.is_broken:
            at_s = max(self._network.draw_arrival_s(self, None), self._notice_s, self._data_s, self.collective.last_s)
            self.transmit(at_s, self.other._receive, None)
            self._break()

    def _receive(self, notice: Notice | None) -> None:
        if self.process.is_alive:
            self.process.membership.receive(self, notice)
            if notice is None and not self.is_broken:
                self._break()
                if self.process.has_readers and self.process.is_current(self) and not self.has_goodbye:
                    self.process.membership.give_up(self, CLOSED)

    def _receive_goodbye(self) -> None:
        self.has_goodbye = True
        self.process.news.notify()

    def _receive_data(self, packet: Packet) -> None:
        self.in_flight -= 1
        if not self.is_broken:
            self.process.inbox.add(self, packet)
            self.process.see_news()

    def _break(self) -> None:
        self.collective.receive([])
        self.is_broken = True
        self.has_ended.set()
        if not self.has_goodbye:
            self.process.inbox.add(self, None)
        self._network.tell(Observer.on_link_change, self.process)
        self._network.call_at(self._network.now_s, self.process.see_news)  # the membership is in a decision now


class Delivery(NamedTuple):
    """A message that has arrived over a link; None stands for the end of the link."""

    link: Link
    packet: Packet | None


class Inbox:
    """What has arrived at a process and is not read yet, in the order of arrival."""

    def __init__(self, is_current: Callable[[Link], bool]) -> None:
        self._is_current = is_current
        self._deliveries = deque[Delivery]()

    def add(self, link: Link, packet: Packet | None) -> None:
        link.unread += packet is not None
        self._deliveries.append(Delivery(link, packet))

    def list_readable(self) -> list[Delivery]:
        """Return what has come over the links in use, and drop what has come over those that are lost."""
        self._deliveries = deque(
            each for each in self._deliveries if not each.link.is_used or self._is_current(each.link)
        )
        return [each for each in self._deliveries if each.link.is_used]

    def remove(self, delivery: Delivery) -> None:
        delivery.link.unread -= delivery.packet is not None
        delivery.link.read_count += delivery.packet is not None
        self._deliveries.remove(delivery)

    def find_due(self, round: int) -> Delivery | None:
        """Return the oldest delivery that is due in a round. A link's end is due after all its messages."""
        for delivery in self.list_readable():
            if not delivery.link.unread if delivery.packet is None else delivery.packet.round <= round:
                return delivery
        return None

    def pop(self, round: int = 0) -> Delivery | None:
        """Remove and return the oldest delivery that is due in a round."""
        if (delivery := self.find_due(round)) is not None:
            self.remove(delivery)
        return delivery
