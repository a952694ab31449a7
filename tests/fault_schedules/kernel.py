"""Events in virtual time, and nodes whose responders are treated as the contract of `Responder` allows."""

from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random
from typing import Any

from torch import Tensor

from decentral.algorithms.mixers.streams.messages import Act, Head, read_packets
from decentral.algorithms.mixers.streams.state import StreamsState
from decentral.interface.effects import Message, Outgoing, Responder
from decentral.interface.peer import Peer
from tests.fault_schedules.invariants import require


@dataclass(eq=False)
class Node:
    """One life of a node.

    Attributes:
        lost: as `peer.lost`.
        inbox: what has arrived and is not read yet.
        unread: by sender, the messages that are sent and not read.
        arrivals_s: by sender, of its last message, which no other overtakes.
    """

    number: int
    x: Tensor
    peer: Peer
    state: StreamsState
    lost: set[int]
    responder: Responder | None = None
    flush: Callable[[], None] | None = None
    inbox: deque[tuple[Message, Head | None]] = field(default_factory=deque)
    unread: Counter[int] = field(default_factory=Counter)
    arrivals_s: dict[int, float] = field(default_factory=dict)
    alarm_s: float = inf
    frozen_until_s: float = 0.0
    paused_until_s: float = 0.0
    is_done: bool = False
    is_dead: bool = False


class Kernel(ABC):
    """Keeps the virtual time, and calls the nodes' responders. A subclass carries their messages."""

    def __init__(self, seed: int) -> None:
        self.random, self.now_s = Random(f"times {seed}"), 0.0
        self.origin_s = 0.0  # of the nodes' clocks
        self.counts: Counter[str] = Counter()
        self.events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = count()

    @abstractmethod
    def carry(self, node: Node, to: int, message: Message, head: Head) -> None:
        """Take a message of a node on its way; it is to end in the receiver's `inbox`."""

    def see_read(self, node: Node, message: Message, head: Head | None) -> None:  # noqa: B027
        """Called before a responder gets a message; `head` is None if that tells of its sender's death."""

    def call_at(self, at_s: float, action: Callable[..., None], *arguments: Any) -> None:
        heappush(self.events, (max(at_s, self.now_s), next(self._order), action, arguments))

    def advance(self) -> None:
        self.now_s, _, action, arguments = heappop(self.events)
        action(*arguments)

    def settle(self, node: Node, call: Coroutine[Any, Any, Any]) -> None:
        """Run a function of the mixer, which awaits `Respond` once at most."""
        try:
            effect = call.send(None)
        except StopIteration:
            return
        call.close()
        node.responder, node.flush = effect.responder, effect.flush
        self._send(node, effect.responder.settle(self.now_s - self.origin_s))
        self.read_inbox(node)

    def _send(self, node: Node, outgoing: Outgoing) -> None:
        assert node.responder is not None
        if node.flush is not None:
            node.flush()
        for to, payload in outgoing:
            head = read_packets(payload)[0][0][0]
            shapes = [part.shape for part in payload]
            is_known = any([part.shape for part in kind] == shapes for kind in node.responder.kinds)
            require(is_known, "a message of no kind")
            self.counts["messages"] += 1
            self.counts["declines"] += head.act == Act.DECLINE
            if to not in node.lost:
                self.carry(node, to, Message(node.number, 0, payload), head)
        if node.responder.wake_s + self.origin_s < node.alarm_s:
            node.alarm_s = node.responder.wake_s + self.origin_s
            self.call_at(node.alarm_s, self._ring, node, node.alarm_s)

    def read_inbox(self, node: Node) -> None:
        if self.now_s < node.frozen_until_s:
            # Its threads wake in any order: the timer and the step may come before the messages.
            self.call_at(node.frozen_until_s + 0.1 * self.random.random(), self.read_inbox, node)
            return
        while node.inbox and node.responder is not None and not node.is_dead:
            message, head = node.inbox.popleft()
            if head is None:
                node.lost.add(message.sender)
            self.see_read(node, message, head)
            self._send(node, node.responder.respond(message, self.now_s - self.origin_s))

    def _ring(self, node: Node, at_s: float) -> None:
        if node.alarm_s != at_s or node.is_dead:
            return
        if self.now_s < node.frozen_until_s:
            self.call_at(node.frozen_until_s + 0.1 * self.random.random(), self._ring, node, at_s)
            return
        node.alarm_s = inf
        if node.responder is not None:
            clock_s = self.now_s - self.origin_s + 1e-9  # so that rounding does not put it before the time to wake
            self._send(node, node.responder.respond(None, clock_s) if node.responder.wake_s <= clock_s else [])
            require(node.responder.wake_s > clock_s, "a responder wakes for ever at one time")
