"""The event engine: the part that all simulators with a queue of events have in common.

An event resumes a node's step. The step runs, without time passing, until it awaits an effect that cannot be answered
at once. The simulator then schedules the event that resumes the step, or notes that the node waits for another node.
"""

from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Any

from torch import Tensor

from decentral.interface.peer import Computation, Effect
from decentral.runtime.drivers.driver import PENDING, FinishedStep, GradientFunction, Simulator, Step, advance_step
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.simulator.watchdog import Waiting


class EventSimulator(Simulator):
    """Base class of simulators that resume their nodes' steps in the order of virtual time.

    A subclass begins steps and pops the queue's events. It defines `_perform`, `_wake` and `_finish_step`.

    Args:
        gradients: for each node, the function that answers its computations.
        time: computes all durations, and holds each node's clock.
        queue: the events that are still to happen.
    """

    def __init__(self, gradients: Sequence[GradientFunction], time: VirtualTime, queue: EventQueue) -> None:
        super().__init__(gradients)
        self._time = time
        self._queue = queue
        self._steps: dict[int, Step] = {}  # the running step of each node
        self._waiting: dict[int, Waiting] = {}  # nodes for which no event that resumes them is scheduled

    @abstractmethod
    def _perform(self, node: int, effect: Effect[Any], at_s: float) -> object:
        """Return the answer to an effect, or PENDING if a later event will resume the node."""

    @abstractmethod
    def _wake(self, node: int) -> None:
        """Let a node go on if it waits for another node; called when something has arrived at the node."""

    @abstractmethod
    def _finish_step(self, node: int, loss: Tensor, at_s: float) -> None:
        """Handle the end of a node's step, whose minibatch loss is `loss: ()`."""

    def _resume(self, node: int, answer: object, at_s: float) -> None:
        """Pass an answer to a node's step, and run the step until it has to wait or has ended."""
        while answer is not PENDING:
            effect = advance_step(self._steps[node], answer)
            if isinstance(effect, FinishedStep):
                self._time.now_s[node] = at_s
                self._finish_step(node, effect.loss, at_s)
                return
            answer = self._perform(node, effect, at_s)

    def _schedule_resume(self, node: int, answer: object, at_s: float, phase: Phase = Phase.RESUME) -> None:
        """Schedule the event that resumes a node's step with an answer."""
        self._queue.schedule(at_s, phase, node, partial(self._resume, node, answer))

    def _begin_computation(self, node: int, effect: Computation[Any], at_s: float) -> float:
        """Return when a computation ends. A node whose computation never ends counts as waiting."""
        end_s = self._time.gradient_end_s(node, at_s, effect)
        if end_s == inf:
            self._waiting[node] = Waiting(effect, at_s)
        return end_s

    def _stop_step(self, node: int) -> None:
        """Abandon the running step of a node, if it has one."""
        self._waiting.pop(node, None)
        if node in self._steps:
            self._steps.pop(node).close()

    def read_clock(self) -> float:
        return self._time.elapsed_s

    def close(self) -> None:
        for node in self.hosted_nodes:
            self._stop_step(node)
        self._queue.clear()
