"""Responders in virtual time: they answer a message when it arrives, whatever their nodes compute.

That takes no time, unless the model stands in for a larger one. Then a node handles one message after the other, and
sends its answers once the work is done that its responder has reported.
"""

from collections import defaultdict, deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from math import inf

from decentral.interface.effects import Message, Outgoing, Respond
from decentral.interface.processor import Processor
from decentral.runtime.simulator.deliveries import Deliveries
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.transport.frames import HEADER_BYTES, payload_bytes
from decentral.runtime.transport.payload_checks import kind_of


@dataclass(slots=True)
class _Node:
    effect: Respond | None = None  # the last one; None while the node is down
    kept: deque[Message] = field(default_factory=deque)  # until the node responds, or has done its work
    alarm_s: float = inf
    unfinished: int = 0  # calls of the responder whose work is not done
    free_s: float = 0.0  # when it will be
    settled_s: float = 0.0
    worked_s: float = 0.0  # since then


@dataclass
class SimulatedResponders:
    """The responders of all nodes, in one segment.

    Args:
        work_factor: seconds of virtual time for each second that a responder reports to its processor.
    """

    deliveries: Deliveries
    queue: EventQueue
    processors: Mapping[int, Processor]
    work_factor: float
    _nodes: dict[int, _Node] = field(default_factory=lambda: defaultdict(_Node))
    _kinds: dict[tuple[object, ...], int] = field(default_factory=dict)  # by the shapes of a payload

    def settle(self, node: int, effect: Respond, at_s: float) -> None:
        """Answer `Respond`."""
        own = self._nodes[node]
        own.effect = effect
        self.processors[node].record_load(own.worked_s, at_s - own.settled_s)
        effect.responder.is_held_back = self.processors[node].is_saturated
        own.settled_s = at_s
        own.worked_s = 0.0
        self._end_call(node, effect, effect.responder.settle(at_s), at_s)
        self._pass_kept(node, at_s)

    def suspend(self, node: int) -> None:
        """Keep the messages of a node that is down until it responds again."""
        self._nodes[node].effect = None

    def _end_call(self, node: int, effect: Respond, outgoing: Outgoing, at_s: float) -> None:
        """Send what a call of the responder has returned, when its work is done."""
        own = self._nodes[node]
        processor = self.processors[node]
        if effect.flush is not None:
            effect.flush()
        work_s = processor.owed_s * self.work_factor
        processor.owed_s = 0.0
        if work_s or own.unfinished:
            own.unfinished += 1
            own.worked_s += work_s
            own.free_s = max(own.free_s, at_s) + work_s
            finish = partial(self._finish_work, node, effect, outgoing)
            self.queue.schedule(own.free_s, Phase.ARRIVE, node, finish, cancellable=False)
        else:
            self._send(node, effect, outgoing, at_s)
        if effect.responder.wake_s < own.alarm_s:
            own.alarm_s = effect.responder.wake_s
            # In the background: a deadline matters only while something else is still to happen.
            self.queue.schedule_background(own.alarm_s, node, partial(self._ring, node))

    def _finish_work(self, node: int, effect: Respond, outgoing: Outgoing, at_s: float) -> None:
        self._nodes[node].unfinished -= 1
        self._send(node, effect, outgoing, at_s)
        self._pass_kept(node, at_s)

    def _send(self, node: int, effect: Respond, outgoing: Outgoing, at_s: float) -> None:
        for to, payload in outgoing:
            if (shapes := tuple([tensor.shape for tensor in payload])) not in self._kinds:
                self._kinds[shapes] = kind_of(payload, effect.responder.kinds, node)
            deliver = partial(self._deliver, to, Message(node, self._kinds[shapes], payload))
            self.deliveries.send(node, to, HEADER_BYTES + payload_bytes(payload), at_s, deliver, is_fragment=True)

    def _deliver(self, node: int, message: Message, at_s: float) -> None:
        self._nodes[node].kept.append(message)
        self._pass_kept(node, at_s)

    def _pass_kept(self, node: int, at_s: float) -> None:
        own = self._nodes[node]
        while own.kept and own.effect is not None and not own.unfinished:
            self._end_call(node, own.effect, own.effect.responder.respond(own.kept.popleft(), at_s), at_s)

    def _ring(self, node: int, at_s: float) -> None:
        own = self._nodes[node]
        if own.alarm_s != at_s:
            return
        own.alarm_s = inf
        if own.effect is not None:
            responder = own.effect.responder
            self._end_call(node, own.effect, responder.respond(None, at_s) if responder.wake_s <= at_s else [], at_s)

    def clear(self) -> None:
        """End the segment."""
        self._nodes.clear()
