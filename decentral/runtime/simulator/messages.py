"""Messages in virtual time: a node that waits for one goes on when it arrives."""

from collections.abc import Mapping, Sequence
from functools import partial

from torch import Tensor

from decentral.interface.peer import Computation, Message, Receive, Send
from decentral.runtime.drivers.driver import FinishedStep, GradientFunction, Simulator, Step, advance_step
from decentral.runtime.drivers.lockstep import DeadlockError
from decentral.runtime.drivers.simulated_messages import SimulatedMessages
from decentral.runtime.simulator.deliveries import Deliveries
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import EventQueue, Phase


class MessageSimulator(Simulator):
    """Simulator of all nodes of a method that sends messages."""

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime) -> None:
        super().__init__(gradients)
        self._time = time
        self._queue = EventQueue(len(gradients))
        self._deliveries = Deliveries(time, self._queue, self.bytes_sent)
        self._messages = SimulatedMessages(self.hosted_nodes)
        self._waiting: dict[int, tuple[Receive, float]] = {}  # since when
        self._losses: dict[int, Tensor] = {}

    def read_clock(self) -> float:
        return self._time.elapsed_s

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        try:
            return self._advance(steps, round)
        except BaseException:
            self.close()
            raise
        finally:
            for step in steps.values():
                step.close()

    def _advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:
        self._steps = steps
        self._losses = {}
        for node in sorted(steps):
            self._schedule(self._time.now_s[node], node, None)
        while len(self._losses) < len(steps):
            if (event := self._queue.pop()) is None:
                who = (f"node {node} waits since {s:g} s" for node, (_, s) in sorted(self._waiting.items()))
                raise DeadlockError(f"round {round}: no node can go on without a message: {', '.join([*who][:5])}")
            event.action(event.at_s)
        self._messages.end_round()
        return self._losses

    def _schedule(self, at_s: float, node: int, answer: object) -> None:
        # In the phase of arrivals, so that all events of one time happen in the order in which they were scheduled.
        self._queue.schedule(at_s, Phase.ARRIVE, node, partial(self._resume, node, answer))

    def _deliver(self, node: int, message: Message, at_s: float) -> None:
        self._messages.deliver(node, message)
        if node in self._waiting:
            effect, _ = self._waiting.pop(node)
            self._schedule(at_s, node, self._messages.take(node, effect))

    def _resume(self, node: int, answer: object, at_s: float) -> None:
        match effect := advance_step(self._steps[node], answer):
            case FinishedStep():
                self._losses[node] = effect.loss
                self._time.now_s[node] = at_s
            case Computation():
                answer = effect.ask(self._gradients[node])
                self._schedule(self._time.finite_gradient_end_s(node, at_s, effect), node, answer)
            case Send():
                message, nbytes = self._messages.build_message(node, effect)
                self._deliveries.send(node, effect.to, nbytes, at_s, partial(self._deliver, effect.to, message))
                self._schedule(at_s, node, None)
            case Receive(wait=True):
                if (received := self._messages.take(node, effect)) is None:
                    self._waiting[node] = effect, at_s
                else:
                    self._schedule(at_s, node, received)
            case _:
                raise TypeError(f"the simulator does not answer {type(effect).__name__} beside messages")

    def close(self) -> None:
        self._messages.clear()
        self._queue.clear()
        self._waiting.clear()
