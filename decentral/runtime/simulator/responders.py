"""Responders in virtual time, for the asynchronous simulator.

A responder answers each message of its node when the message arrives, whatever the node computes. That takes no time,
unless the model stands in for a larger one (`clock.real_size`). Then a node handles one message after the other, and
sends its answers only after the time of the work that its responder has reported.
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
from decentral.runtime.transport.frames import count_frame_bytes
from decentral.runtime.transport.payload_checks import kind_of


@dataclass(slots=True)
class _ResponderState:
    """What the simulator knows of one node's responder."""

    effect: Respond | None = None  # the last that the node has awaited; None before the first, and while it is down
    unread: deque[Message] = field(default_factory=deque)  # messages that wait while the responder is absent or busy
    alarm_s: float = inf  # when the responder is next called without a message
    unfinished_calls: int = 0  # calls of the responder whose work still takes virtual time
    free_s: float = 0.0  # when the work of those calls ends
    settled_s: float = 0.0  # when the node last awaited `Respond`
    worked_s: float = 0.0  # seconds of work since `settled_s`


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
    _states: dict[int, _ResponderState] = field(default_factory=lambda: defaultdict(_ResponderState))
    _kinds: dict[tuple[object, ...], int] = field(default_factory=dict)  # by the shapes of a payload

    def settle(self, node: int, effect: Respond, at_s: float) -> None:
        """Answer a node's `Respond`: let its responder settle with the model, and then answer the unread messages."""
        state = self._states[node]
        state.effect = effect
        self.processors[node].record_load(state.worked_s, at_s - state.settled_s)
        effect.responder.is_held_back = self.processors[node].is_saturated
        state.settled_s = at_s
        state.worked_s = 0.0
        self._end_call(node, effect, effect.responder.settle(at_s), at_s)
        self._answer_unread(node, at_s)

    def suspend(self, node: int) -> None:
        """Stop a node's responder when the node goes down; its messages wait until it awaits `Respond` again."""
        self._states[node].effect = None

    def _end_call(self, node: int, effect: Respond, outgoing: Outgoing, at_s: float) -> None:
        """Send the messages that a call of the responder has returned, once its work is done; set the next alarm."""
        state = self._states[node]
        processor = self.processors[node]
        if effect.flush is not None:
            effect.flush()
        work_s = processor.owed_s * self.work_factor
        processor.owed_s = 0.0
        if work_s or state.unfinished_calls:
            state.unfinished_calls += 1
            state.worked_s += work_s
            state.free_s = max(state.free_s, at_s) + work_s
            finish = partial(self._finish_work, node, effect, outgoing)
            self.queue.schedule(state.free_s, Phase.ARRIVE, node, finish, cancellable=False)
        else:
            self._send(node, effect, outgoing, at_s)
        if effect.responder.wake_s < state.alarm_s:
            state.alarm_s = effect.responder.wake_s
            # In the background: a deadline matters only while something else is still to happen.
            self.queue.schedule_background(state.alarm_s, node, partial(self._handle_alarm, node))

    def _finish_work(self, node: int, effect: Respond, outgoing: Outgoing, at_s: float) -> None:
        self._states[node].unfinished_calls -= 1
        self._send(node, effect, outgoing, at_s)
        self._answer_unread(node, at_s)

    def _send(self, node: int, effect: Respond, outgoing: Outgoing, at_s: float) -> None:
        for to, payload in outgoing:
            shapes = tuple([tensor.shape for tensor in payload])
            if shapes not in self._kinds:
                self._kinds[shapes] = kind_of(payload, effect.responder.kinds, node)
            deliver = partial(self._deliver, to, Message(node, self._kinds[shapes], payload))
            self.deliveries.send(node, to, count_frame_bytes(payload), at_s, deliver, is_fragment=True)

    def _deliver(self, node: int, message: Message, at_s: float) -> None:
        self._states[node].unread.append(message)
        self._answer_unread(node, at_s)

    def _answer_unread(self, node: int, at_s: float) -> None:
        state = self._states[node]
        while state.unread and state.effect is not None and not state.unfinished_calls:
            outgoing = state.effect.responder.respond(state.unread.popleft(), at_s)
            self._end_call(node, state.effect, outgoing, at_s)

    def _handle_alarm(self, node: int, at_s: float) -> None:
        state = self._states[node]
        if state.alarm_s != at_s:  # an earlier alarm has replaced this one
            return
        state.alarm_s = inf
        if state.effect is not None:
            responder = state.effect.responder
            outgoing = responder.respond(None, at_s) if responder.wake_s <= at_s else []
            self._end_call(node, state.effect, outgoing, at_s)

    def clear(self) -> None:
        """Forget all responders and their unread messages, at the end of a segment."""
        self._states.clear()
