"""Calls the responder of a simulated process, at any time that the contract of `Responder` allows."""

from collections.abc import Callable
from contextlib import nullcontext
from math import inf
from types import SimpleNamespace
from typing import TYPE_CHECKING

from decentral.interface.effects import SENDER_DIED, Message, Outgoing, Respond, Responder
from decentral.interface.processor import Processor
from tests.fault_schedules.simulation.links import Link, Packet
from tests.fault_schedules.simulation.observer import Observer, require

if TYPE_CHECKING:
    from tests.fault_schedules.simulation.process import Process


class Responses:
    """Answers the effect `Respond` of one process, in place of the real class, which documents the public methods.

    Attributes:
        responder: None while the process answers no messages.
    """

    hold = nullcontext  # no other thread runs until this one waits
    uplink = SimpleNamespace(measure_rate=lambda: inf)

    def __init__(self, process: "Process") -> None:
        self.is_used = False
        self.processor = Processor()
        self.responder: Responder | None = None
        self._process = process
        self._network = process.network
        self._flush: Callable[[], None] | None = None
        self._linked: dict[int, Link] = {}  # a link stays until the responder is told of its loss
        self._alarm_s = inf

    @property
    def _clock_s(self) -> float:
        return self._network.now_s - self._network.origin_s

    @property
    def _may_answer(self) -> bool:
        return self.responder is not None and self._process.is_alive and not self._process.membership.is_evicted

    @property
    def is_busy(self) -> bool:
        """Whether the responder may send although no message arrives: at its `wake_s`, or when it is told of a loss."""
        links = (link for link in self._linked.values() if not link.has_goodbye)
        has_loss = any(link.is_broken or link.other.is_broken for link in links)
        return self._may_answer and (has_loss or self.responder.wake_s < inf)

    def respond(self, effect: Respond) -> None:
        self.is_used = True
        self._process.has_readers = True
        self.check()
        self.responder = effect.responder
        self._unlink_lost()
        self._flush = effect.flush
        self._linked = {link.neighbor: link for link in self._process.list_links()}
        self.send(effect.responder.settle(self._clock_s))
        self.read_inbox()

    def check(self) -> None:
        if self.is_used:
            self._process.lose_broken_links()

    def flush(self) -> None:
        if self._flush is not None:
            self._flush()

    def close(self, graceful: bool) -> None:
        self.responder = None
        self._process.say_goodbye(graceful)

    def stop(self) -> None:
        self.flush()
        self.responder = None
        self._flush = None

    def _unlink_lost(self) -> None:
        for link in [*self._linked.values()]:
            if not self._process.is_current(link):
                self._unlink(link)

    def _unlink(self, link: Link) -> None:
        if self._linked.get(link.neighbor) is link:
            del self._linked[link.neighbor]
            self._network.tell(Observer.on_loss, self._process, link.neighbor)
            self._call(Message(link.neighbor, SENDER_DIED, ()))

    def _call(self, message: Message | None) -> None:
        self.send(self.responder.respond(message, self._clock_s))

    def send(self, outgoing: Outgoing) -> None:
        """Send what the responder has returned, and set its alarm."""
        network = self._network
        self.flush()
        for to, payload in outgoing:
            shapes = [part.shape for part in payload]
            require(
                any([part.shape for part in kind] == shapes for kind in self.responder.kinds), "a message of no kind"
            )
            packet = Packet(self._process.number, to, (0,), payload)
            network.tell(Observer.on_send, packet)
            if (link := self._linked.get(to)) is not None:
                link.send_data(packet)
                unread = link.other.in_flight + link.other.unread
                require(unread <= self.responder.depth, f"{unread} messages are unread, more than `depth`")
        if self.responder.wake_s + network.origin_s < self._alarm_s:
            self._alarm_s = self.responder.wake_s + network.origin_s
            network.call_at(self._alarm_s, self._ring, self._alarm_s)

    def _is_put_off(self, action: Callable[..., None], *arguments: float) -> bool:
        """Put an action off while the process is frozen. Its threads wake in any order."""
        until_s = self._process.frozen_until_s
        if self._network.now_s < until_s:
            self._network.call_at(until_s + 0.1 * self._network.random.random(), action, *arguments)
        return self._network.now_s < until_s

    def read_inbox(self) -> None:
        if self._is_put_off(self.read_inbox):
            return
        if self._may_answer:
            self._unlink_lost()
        while self._may_answer and (delivery := self._process.inbox.pop()) is not None:
            link, packet = delivery
            if packet is None:
                self._unlink(link)
            else:
                self._linked[link.neighbor] = link
                self._network.tell(Observer.on_take, packet)
                self._call(Message(packet.sender, 0, packet.payload))

    def _ring(self, at_s: float) -> None:
        if self._alarm_s != at_s or not self._process.is_alive or self._is_put_off(self._ring, at_s):
            return
        self._alarm_s = inf
        if self._may_answer:
            clock_s = self._clock_s + 1e-9  # so that rounding does not put it before the time to wake
            self.send(self.responder.respond(None, clock_s) if self.responder.wake_s <= clock_s else [])
            require(self.responder.wake_s > clock_s, "a responder wakes for ever at one time")

    def release(self) -> None:
        """Do nothing, since the schedule ends soon."""
