"""Base of the simulators whose nodes go on without those that fail: steps, gradients and messages, event by event."""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import Any

from torch import Tensor

from decentral.interface.peer import Computation, Effect, Payload
from decentral.runtime.drivers.driver import FinishedStep, GradientFunction, Simulator, Step, advance_step
from decentral.runtime.drivers.lockstep import DeadlockError
from decentral.runtime.simulator.cluster import Cluster, Scenario
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import Event, Phase
from decentral.runtime.simulator.packets import Packet
from decentral.runtime.simulator.watchdog import describe_waiting

PENDING = object()
"""In place of the answer to an effect that has to wait for a neighbor."""


class SurvivingSimulator(Simulator):
    """Simulator of a run that survives failures; nodes crash at the outages of `time`."""

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime, scenario: Scenario) -> None:
        super().__init__(gradients)
        self._observer = scenario.observer
        self._steps: dict[int, Step] = {}  # that are running
        self._waiting: dict[int, tuple[Effect[Any], float]] = {}  # what for, and since when
        self.cluster = Cluster(scenario, time, self._wake, self._stop)
        self.lost_neighbors = self.cluster.lost
        self._time, self._queue = self.cluster.time, self.cluster.queue

    def take_losses(self, node: int) -> list[int]:
        return self.cluster.memberships[node].pop_lost_neighbors()

    @abstractmethod
    def _end_step(self, node: int, loss: Tensor, at_s: float) -> None:
        """Record the end of a node's step, with the loss `()`."""

    def _process(self, event: Event) -> None:
        event.action(event.at_s)
        self._observer.on_event(event.at_s)

    def _start_step(self, node: int, step: Step, at_s: float) -> None:
        self._steps[node] = step
        self._queue.schedule(at_s, Phase.RESUME, node, partial(self._begin_step, node))

    def _begin_step(self, node: int, at_s: float) -> None:
        self.cluster.memberships[node].activity.set_stepping(True)
        self._resume(node, None, at_s)

    def _resume(self, node: int, answer: object, at_s: float) -> None:
        while not isinstance(effect := advance_step(self._steps[node], answer), FinishedStep):
            if isinstance(effect, Computation):
                if (until_s := self._time.gradient_end_s(node, at_s, effect)) == inf:
                    self._waiting[node] = effect, at_s
                self._queue.schedule(until_s, Phase.RESUME, node, partial(self._end_gradient, node, effect))
                return
            if (answer := self._answer(node, effect, at_s)) is PENDING:
                self._waiting[node] = effect, at_s
                return
        del self._steps[node]
        self.cluster.memberships[node].activity.set_stepping(False)
        self._time.now_s[node] = at_s
        self._observer.on_step(node)
        self._end_step(node, effect.loss, at_s)

    def _end_gradient(self, node: int, effect: Computation[Any], at_s: float) -> None:
        self._resume(node, effect.ask(self._gradients[node]), at_s)

    def _answer(self, node: int, effect: Effect[Any], at_s: float) -> object:  # noqa: ARG002
        """Answer an effect, or return PENDING: then this is called again when something has happened at the node."""
        raise TypeError(f"{type(self).__name__} does not answer this {type(effect).__name__}")

    def _send(self, node: int, payloads: Mapping[int, Payload], tag: tuple[int, ...], at_s: float) -> None:
        for receiver, payload in payloads.items():
            packet = Packet(node, receiver, tag, tuple([tensor.clone() for tensor in payload]))
            self.bytes_sent[node] += self.cluster.network.send(packet, at_s)

    def _wake(self, node: int) -> None:
        if node in self._waiting and not isinstance(self._waiting[node][0], Computation):
            ask = partial(self._ask_again, node, *self._waiting.pop(node))
            self._queue.schedule(self._queue.now_s, Phase.POLL, node, ask)

    def _ask_again(self, node: int, effect: Effect[Any], since_s: float, at_s: float) -> None:
        if (answer := self._answer(node, effect, at_s)) is PENDING:
            self._waiting[node] = effect, since_s
        else:
            self._resume(node, answer, at_s)

    def _stop(self, node: int) -> None:
        self._waiting.pop(node, None)
        if node in self._steps:
            self._steps.pop(node).close()

    def _deadlock_error(self, nodes: Sequence[int]) -> DeadlockError:
        return DeadlockError(f"no node can go on: {describe_waiting(nodes, self._waiting, ())}")

    def close(self) -> None:
        for node in self.hosted_nodes:
            self._stop(node)
        self._queue.clear()
