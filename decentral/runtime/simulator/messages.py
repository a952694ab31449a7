"""Messages in virtual time: a node that waits for one goes on when it arrives."""

from collections.abc import Mapping, Sequence
from heapq import heappop, heappush
from typing import NamedTuple, cast

from torch import Tensor

from decentral.interface.peer import Computation, Message, Receive, Send
from decentral.runtime.drivers.driver import FinishedStep, GradientFunction, Simulator, Step, advance_step
from decentral.runtime.drivers.lockstep import DeadlockError
from decentral.runtime.drivers.simulated_messages import SimulatedMessages
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.sequence_numbers import SequenceNumbers


class _Event(NamedTuple):
    at_s: float
    order: int  # of two events at the same time, the one scheduled first comes first
    node: int
    what: object  # an _InFlight, or an _Answer


class _InFlight(NamedTuple):
    letter: Message
    number: int  # on its link


class _Answer(NamedTuple):
    to_step: object


class MessageSimulator(Simulator):
    """Simulator of all nodes of a method that sends messages; `gradients` are their answers to `Gradient`."""

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime) -> None:
        self.hosted_nodes = tuple(range(len(gradients)))
        self.bytes_sent = dict.fromkeys(self.hosted_nodes, 0)
        self._gradients, self._time = gradients, time
        self._messages = SimulatedMessages(self.hosted_nodes)
        self._events: list[_Event] = []
        self._foreseen = 0
        self._waiting: dict[int, tuple[Receive, float]] = {}  # since when
        self._losses: dict[int, Tensor] = {}
        self._numbers = SequenceNumbers()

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
        self._losses = {}
        for node in sorted(steps):
            self._schedule(self._time.now_s[node], node, _Answer(None))
        while len(self._losses) < len(steps):
            if not self._events:
                who = (f"node {node} waits since {s:g} s" for node, (_, s) in sorted(self._waiting.items()))
                raise DeadlockError(f"round {round}: no node can go on without a message: {', '.join([*who][:5])}")
            event = heappop(self._events)
            if isinstance(event.what, _InFlight):
                self._deliver(event.node, event.what, event.at_s)
            else:
                self._resume(steps[event.node], event.node, cast(_Answer, event.what).to_step, event.at_s)
        self._messages.end_round()
        return self._losses

    def _schedule(self, at_s: float, node: int, what: object) -> None:
        self._foreseen += 1
        heappush(self._events, _Event(at_s, self._foreseen, node, what))

    def _send(self, node: int, to: int, message: Message, nbytes: int, at_s: float) -> None:
        found = self._time.transfer(node, to, nbytes, at_s)
        self.bytes_sent[node] += nbytes * found.tries
        number = self._numbers.next(node, to)
        for arrival_s in found.arrivals_s:
            self._schedule(arrival_s, to, _InFlight(message, number))

    def _deliver(self, node: int, in_flight: _InFlight, at_s: float) -> None:
        if not self._numbers.is_new(in_flight.letter.sender, node, in_flight.number):
            return
        self._messages.deliver(node, in_flight.letter)
        if node in self._waiting:
            effect, _ = self._waiting.pop(node)
            self._schedule(at_s, node, _Answer(self._messages.take(node, effect)))

    def _resume(self, step: Step, node: int, answer: object, at_s: float) -> None:
        match effect := advance_step(step, answer):
            case FinishedStep():
                self._losses[node], self._time.now_s[node] = effect.loss, at_s
            case Computation():
                answer = effect.ask(self._gradients[node])
                self._schedule(self._time.finite_gradient_end_s(node, at_s, effect), node, _Answer(answer))
            case Send():
                message, nbytes = self._messages.build_message(node, effect)
                self._send(node, effect.to, message, nbytes, at_s)
                self._schedule(at_s, node, _Answer(None))
            case Receive(wait=True):
                if (received := self._messages.take(node, effect)) is None:
                    self._waiting[node] = effect, at_s
                else:
                    self._schedule(at_s, node, _Answer(received))
            case _:
                raise TypeError(f"the simulator does not answer {type(effect).__name__} beside messages")

    def close(self) -> None:
        self._messages.clear()
        self._events.clear()
        self._waiting.clear()
