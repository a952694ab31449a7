"""Nodes and links in virtual time, which treat responders as the contract of `Responder` allows."""

import json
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
from decentral.interface.effects import SENDER_DIED, Message, Outgoing, Responder
from decentral.interface.peer import Peer
from decentral.runtime.state_serialization import pack, unpack
from tests.fault_schedules.invariants import require
from tests.fault_schedules.streams.ledger import Account, Ledger
from tests.fault_schedules.streams.schedule import Schedule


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


class Network:
    """Carries the messages of the living `nodes`, and keeps the time."""

    def __init__(self, schedule: Schedule) -> None:
        self.schedule, self.random, self.now_s = schedule, Random(f"times {schedule.seed}"), 0.0
        self.origin_s = 0.0  # of the nodes' clocks
        self.counts: Counter[str] = Counter()
        self.ledger = Ledger(schedule, self.counts)
        self.nodes: dict[int, Node] = {}
        self.events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._order = count()

    def call_at(self, at_s: float, action: Callable[..., None], *arguments: Any) -> None:
        heappush(self.events, (max(at_s, self.now_s), next(self._order), action, arguments))

    def advance(self) -> None:
        self.now_s, _, action, arguments = heappop(self.events)
        action(*arguments)

    def add_node(self, number: int, x: Tensor, steps: int, lost: set[int]) -> Node:
        peer = Peer(number, self.schedule.nodes, None, round=steps, survives=True, lost=lost)  # type: ignore[arg-type]
        self.nodes[number] = Node(number, x, peer, self.schedule.mixer.init(x, peer), lost)
        self.ledger.accounts[number] = Account(x.clone())
        return self.nodes[number]

    def kill(self, number: int) -> None:
        """The neighbors read what is under way from the node, and then learn of its death."""
        node = self.nodes.pop(number)
        node.is_dead = True
        for other in self.nodes.values():
            self._post(number, other, Message(number, SENDER_DIED, ()), None)

    def settle(self, node: Node, call: Coroutine[Any, Any, Any]) -> None:
        """Run a function of the mixer, which awaits `Respond` once at most."""
        try:
            effect = call.send(None)
        except StopIteration:
            return
        call.close()
        node.responder, node.flush = effect.responder, effect.flush
        self._send(node, effect.responder.settle(self.now_s - self.origin_s))
        self._read_inbox(node)

    def reload(self, node: Node) -> None:
        """Save and load the state between two segments."""
        tree, tensors = pack(node.state, "state")
        fresh, copies = self.schedule.mixer.init(node.x, node.peer), {k: v.clone() for k, v in tensors.items()}
        node.state, node.responder = unpack(json.loads(json.dumps(tree, allow_nan=False)), copies, fresh), None
        self.schedule.mixer.resume(node.state, node.peer)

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
            if to in self.nodes and to not in node.lost:
                self._post(node.number, self.nodes[to], Message(node.number, 0, payload), head)
                unread = self.nodes[to].unread[node.number]
                require(unread <= node.responder.depth, f"{unread} messages are unread, more than `depth`")
        if node.responder.wake_s + self.origin_s < node.alarm_s:
            node.alarm_s = node.responder.wake_s + self.origin_s
            self.call_at(node.alarm_s, self._ring, node, node.alarm_s)

    def _post(self, sender: int, node: Node, message: Message, head: Head | None) -> None:
        schedule, at_s = self.schedule, self.now_s + self.schedule.calm_delay_s * self.random.random()
        if self.now_s < schedule.calm_s and (delay := schedule.delays.get((sender, node.number))):
            at_s = min(delay.draw_arrival_s(self.now_s, self.random), schedule.calm_s)
        node.arrivals_s[sender] = max(at_s, node.arrivals_s.get(sender, 0.0))
        node.unread[sender] += head is not None
        self.call_at(node.arrivals_s[sender], self._arrive, node, message, head)

    def _arrive(self, node: Node, message: Message, head: Head | None) -> None:
        if node.is_dead:
            self.counts["replies to the dead"] += head is not None and head.act == Act.REPLY and head.bits > 0
            return
        node.inbox.append((message, head))
        self._read_inbox(node)

    def _read_inbox(self, node: Node) -> None:
        if self.now_s < node.frozen_until_s:
            # Its threads wake in any order: the timer and the step may come before the messages.
            self.call_at(node.frozen_until_s + 0.1 * self.random.random(), self._read_inbox, node)
            return
        while node.inbox and node.responder is not None and not node.is_dead:
            message, head = node.inbox.popleft()
            if head is not None:
                node.unread[message.sender] -= 1
                for packet in read_packets(message.payload)[0]:
                    self.ledger.see_read(node.number, message.sender, *packet)
            else:
                node.lost.add(message.sender)
                self.ledger.see_loss(node.number, message.sender)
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

    def is_quiet(self) -> bool:
        """Whether a segment ends: all nodes are done, no message is in flight, and no responder has a time to wake."""
        return all(
            node.is_done
            and node.responder is not None
            and node.responder.wake_s == inf
            and not node.unread.total()
            and len(node.lost) + len(self.nodes) == self.schedule.nodes
            for node in self.nodes.values()
        )
