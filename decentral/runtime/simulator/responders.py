"""Responders in virtual time: they answer a message when it arrives, in no time, whatever their nodes compute."""

from collections import deque
from dataclasses import dataclass, field
from functools import partial
from math import inf

from decentral.interface.effects import Message, Outgoing, Responder
from decentral.runtime.simulator.deliveries import Deliveries
from decentral.runtime.simulator.event_queue import EventQueue
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes
from decentral.runtime.transport.payload_checks import kind_of


@dataclass
class SimulatedResponders:
    """The responders of all nodes, in one segment."""

    deliveries: Deliveries
    queue: EventQueue
    _responders: dict[int, Responder] = field(default_factory=dict)  # of the nodes that are not down
    _kept: dict[int, deque[Message]] = field(default_factory=dict)  # until the node responds
    _alarms_s: dict[int, float] = field(default_factory=dict)
    _kinds: dict[tuple[object, ...], int] = field(default_factory=dict)  # by the shapes of a payload

    def settle(self, node: int, responder: Responder, at_s: float) -> None:
        """Answer `Respond`."""
        self._responders[node] = responder
        self._send(node, responder.settle(at_s), at_s)
        for message in self._kept.pop(node, ()):
            self._send(node, responder.respond(message, at_s), at_s)

    def suspend(self, node: int) -> None:
        """Keep the messages of a node that is down until it responds again."""
        self._responders.pop(node, None)

    def _send(self, node: int, outgoing: Outgoing, at_s: float) -> None:
        responder = self._responders[node]
        for to, payload in outgoing:
            if (shapes := tuple([tensor.shape for tensor in payload])) not in self._kinds:
                self._kinds[shapes] = kind_of(payload, responder.kinds, node)
            deliver = partial(self._deliver, to, Message(node, self._kinds[shapes], payload))
            self.deliveries.send(node, to, HEADER_BYTES + payload_bytes(payload), at_s, deliver)
        if responder.wake_s < self._alarms_s.get(node, inf):
            self._alarms_s[node] = responder.wake_s
            # In the background: a deadline matters only while something else is still to happen.
            self.queue.schedule_background(responder.wake_s, node, partial(self._ring, node))

    def _deliver(self, node: int, message: Message, at_s: float) -> None:
        if (responder := self._responders.get(node)) is None:
            self._kept.setdefault(node, deque()).append(message)
        else:
            self._send(node, responder.respond(message, at_s), at_s)

    def _ring(self, node: int, at_s: float) -> None:
        if self._alarms_s.get(node) != at_s:
            return
        del self._alarms_s[node]
        if (responder := self._responders.get(node)) is not None:
            self._send(node, responder.respond(None, at_s) if responder.wake_s <= at_s else [], at_s)

    def clear(self) -> None:
        """End the segment."""
        self._responders.clear()
        self._kept.clear()
        self._alarms_s.clear()
