"""Messages in virtual time, and the simulator of methods that send messages in rounds, such as token methods."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from torch import Tensor

from decentral.interface.peer import Computation, Effect, Message, Receive, Send
from decentral.runtime.drivers.driver import PENDING, GradientFunction, Step
from decentral.runtime.drivers.lockstep import MAX_NAMED_NODES, DeadlockError
from decentral.runtime.drivers.simulated_messages import SimulatedMessages
from decentral.runtime.simulator.deliveries import Deliveries
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.engine import EventSimulator
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.simulator.watchdog import Waiting


class TimedMessages(SimulatedMessages):
    """The inboxes of all nodes, which a message reaches after its time on the link.

    Args:
        on_arrival: called with a node when a message has arrived in its inbox.
    """

    def __init__(self, nodes: Sequence[int], deliveries: Deliveries, on_arrival: Callable[[int], None]) -> None:
        super().__init__(nodes)
        self._deliveries = deliveries
        self._on_arrival = on_arrival

    def send(self, node: int, effect: Send, at_s: float) -> None:
        """Put a copy of a node's message on its link."""
        message, nbytes = self.build_message(node, effect)
        self._deliveries.send(node, effect.to, nbytes, at_s, partial(self._arrive, effect.to, message))

    def _arrive(self, receiver: int, message: Message, _at_s: float) -> None:
        self.deliver(receiver, message)
        self._on_arrival(receiver)


class MessageSimulator(EventSimulator):
    """Simulator of a method that sends messages in rounds; a node that waits for a message goes on when one arrives.

    Every effect is answered by an event of its own, in the phase of arrivals. So all events of the same time happen in
    the order in which they were scheduled.
    """

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime) -> None:
        super().__init__(gradients, time, EventQueue(len(gradients)))
        deliveries = Deliveries(time, self._queue, self.bytes_sent)
        self._messages = TimedMessages(self.hosted_nodes, deliveries, self._wake)
        self._losses: dict[int, Tensor] = {}  # of the nodes that have ended this round

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        self._steps = dict(steps)
        self._losses = {}
        try:
            self._run_round(round)
        except BaseException:
            self.close()  # a later round would take this round's messages for its own
            raise
        return self._losses

    def _run_round(self, round: int) -> None:
        for node in sorted(self._steps):
            self._schedule_resume(node, None, self._time.now_s[node], Phase.ARRIVE)
        while self._steps:
            event = self._queue.pop()
            if event is None:
                raise DeadlockError(
                    f"round {round}: no node can continue without a message: {self._describe_waiting()}"
                )
            event.action(event.at_s)
        self._messages.end_round()

    def _perform(self, node: int, effect: Effect[Any], at_s: float) -> object:
        match effect:
            case Computation():
                answer = effect.ask(self._gradients[node])
                end_s = self._time.finite_gradient_end_s(node, at_s, effect)
                self._schedule_resume(node, answer, end_s, Phase.ARRIVE)
            case Send():
                self._messages.send(node, effect, at_s)
                self._schedule_resume(node, None, at_s, Phase.ARRIVE)
            case Receive(wait=True):
                self._receive(node, effect, at_s)
            case _:
                raise TypeError(
                    f"the simulator does not support the effect {type(effect).__name__} together with messages"
                )
        return PENDING

    def _receive(self, node: int, effect: Receive, at_s: float) -> None:
        """Resume a node with its next message, or let the node wait for one."""
        message = self._messages.take(node, effect)
        if message is None:
            self._waiting[node] = Waiting(effect, at_s)
        else:
            self._schedule_resume(node, message, at_s, Phase.ARRIVE)

    def _wake(self, node: int) -> None:
        if node in self._waiting:
            effect = self._waiting.pop(node).effect
            assert isinstance(effect, Receive)
            self._receive(node, effect, self._queue.now_s)

    def _finish_step(self, node: int, loss: Tensor, at_s: float) -> None:  # noqa: ARG002
        del self._steps[node]
        self._losses[node] = loss

    def _describe_waiting(self) -> str:
        nodes = sorted(self._waiting)[:MAX_NAMED_NODES]
        return ", ".join(f"node {node} waits since {self._waiting[node].since_s:g} s" for node in nodes)

    def close(self) -> None:
        super().close()
        self._messages.clear()
