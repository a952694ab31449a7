"""Asynchronous runs in virtual time: nodes step at their own pace, push, poll and send messages, go down and return."""

from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import Any

from torch import Tensor

from decentral.interface.peer import AllReduce, Computation, Effect, Message, Now, Poll, Push, Receive, Respond, Send
from decentral.interface.processor import Processor
from decentral.runtime.drivers.driver import (
    AsynchronousRun,
    FinishedStep,
    GradientFunction,
    Simulator,
    Step,
    advance_step,
    all_reduce_bytes,
    mean_of,
    resolve_members,
)
from decentral.runtime.drivers.lockstep import DeadlockError
from decentral.runtime.drivers.simulated_messages import SimulatedMessages
from decentral.runtime.simulator.deliveries import Deliveries
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.simulator.outages import Outages
from decentral.runtime.simulator.pushes import SimulatedPushes
from decentral.runtime.simulator.responders import SimulatedResponders
from decentral.runtime.simulator.watchdog import StarvationWatchdog, describe_waiting

_PENDING = object()


class AsynchronousSimulator(Simulator):
    """Simulator of all nodes of a method whose nodes step at their own pace.

    Args:
        starving: a node that waits while the others make so many steps on average is an error.
        survives: whether an all-reduce goes on without the members that are down or have made their steps.
    """

    def __init__(
        self, gradients: Sequence[GradientFunction], time: VirtualTime, starving: int = 1000, survives: bool = False
    ) -> None:
        super().__init__(gradients)
        self._time = time
        self._queue = EventQueue(len(gradients))
        self.time_all_reduce = time.all_reduce_s
        self._deliveries = Deliveries(time, self._queue, self.bytes_sent, self._duplicate)
        self._messages = SimulatedMessages(self.hosted_nodes)
        self._pushes = SimulatedPushes(len(gradients), self._deliveries, self._wake)
        self.processors = {node: Processor(real_parameters=time.real_parameters) for node in self.hosted_nodes}
        self._responders = SimulatedResponders(self._deliveries, self._queue, self.processors, time.work_factor)
        self._starving = starving
        self._survives = survives
        self._steps: dict[int, Step] = {}
        self._waiting: dict[int, tuple[Effect[Any], float]] = {}  # what for, and since when
        self._serving: set[int] = set()
        self.down_nodes: set[int] = set()

    def read_clock(self) -> float:
        return self._queue.now_s

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:  # noqa: ARG002
        raise TypeError(f"{type(self).__name__} does not run in rounds")

    def run_asynchronous(self, run: AsynchronousRun) -> None:
        """Run to the end.

        Raises:
            DeadlockError: a node can never go on, or makes no step while the others make many.
        """
        self._run = run
        self._look_s = run.next_snapshot_s()
        try:
            self._begin_all(run)
            while (next_s := self._queue.next_s) < inf or self._somebody_comes_back():
                while next_s > self._look_s:
                    run.snapshot_models(self._look_s)
                    self._look_s = run.next_snapshot_s()
                self._process_next()
            self._check_all_through()
            run.elapsed_s = self._queue.now_s
            run.simulator_state = self._time.capture_state(self._deliveries.numbers, self.down_nodes)
        finally:
            self.close()

    def _begin_all(self, run: AsynchronousRun) -> None:
        """Begin with the run's saved state only, so that a resumed run does the same as one that was not stopped."""
        at_s = self._queue.now_s = run.elapsed_s
        self._progress = StarvationWatchdog(len(self.hosted_nodes), self._starving)
        self._serving.clear()
        states = run.simulator_state or {}
        self.down_nodes = {node for node, state in states.items() if state.is_down}
        self._time.restore_state(states)
        for node, state in states.items():
            for receiver, link in state.links.items():
                self._deliveries.numbers.restore(node, receiver, link.numbers)
        for node in self.hosted_nodes:
            if node not in self.down_nodes:
                self._begin(node, at_s)
            for outages in self._time.outages.get(node, ()):
                if node in self.down_nodes and outages.intervals.contains(at_s):
                    self._schedule_up(node, outages, at_s)
                else:
                    self._schedule_down(node, outages, at_s)

    def _somebody_comes_back(self) -> bool:
        """Whether a node is down that still has steps to make and will return."""
        return any(self._comes_back(node) for node in self.down_nodes - self._serving)

    def _comes_back(self, node: int) -> bool:
        return any(
            outages.intervals.contains(self._queue.now_s) and outages.intervals.next_boundary_s(self._queue.now_s) < inf
            for outages in self._time.outages[node]
        )

    def _process_next(self) -> None:
        if (first := self._queue.pop()) is None:
            return
        # All nodes that poll at this time take what has arrived before any of them goes on.
        events = self._queue.pop_polls(first) if first.phase is Phase.POLL else [first]
        for event in events:
            event.action(event.at_s)

    def _begin(self, node: int, at_s: float) -> None:
        step = self._run.begin_step(node, at_s)
        if step is None:
            self._serving.add(node)
            step = self._run.serve(node)
            self._retry_all_reduces(at_s)
        self._steps[node] = step
        self._queue.schedule(at_s, Phase.RESUME, node, partial(self._resume, node, None))

    def _resume(self, node: int, answer: object, at_s: float) -> None:
        while True:
            effect = advance_step(self._steps[node], answer)
            if isinstance(effect, FinishedStep):
                self._end_step(node, effect.loss, at_s)
                return
            answer = self._answer(node, effect, at_s)
            if answer is _PENDING:
                return

    def _end_step(self, node: int, loss: Tensor, at_s: float) -> None:
        self._time.now_s[node] = at_s
        if node in self._serving:
            return
        if self._time.log is not None:
            self._time.log.write_step(node, at_s)
        self._run.end_step(node, loss, at_s)
        self._progress.record_step(node, self.down_nodes | self._serving, at_s, self._waiting)
        self._begin(node, at_s)

    def _answer(self, node: int, effect: Effect[Any], at_s: float) -> object:
        """Answer an effect; return _PENDING if the node goes on later."""
        match effect:
            case Computation():
                answer = effect.ask(self._gradients[node])
                until_s = self._time.gradient_end_s(node, at_s, effect)
                if until_s == inf:
                    self._waiting[node] = effect, at_s
                self._queue.schedule(until_s, Phase.RESUME, node, partial(self._resume, node, answer))
            case Poll() | Receive():
                self._queue.schedule(at_s, Phase.POLL, node, partial(self._poll, node, effect, at_s))
            case Push():
                self._check_one_way(node, self._messages.is_used)
                self._pushes.push(node, effect, at_s)
                return None
            case Send():
                self._check_one_way(node, self._pushes.is_used)
                message, nbytes = self._messages.build_message(node, effect)
                self._deliveries.send(node, effect.to, nbytes, at_s, partial(self._deliver, effect.to, message))
                return None
            case Respond():
                self._responders.settle(node, effect, at_s)
                return None
            case AllReduce():
                self._all_reduce(node, effect, at_s)
            case Now():
                return at_s
            case _:
                raise TypeError(f"the simulator does not answer {type(effect).__name__} in an asynchronous run")
        return _PENDING

    def _all_reduce(self, node: int, effect: AllReduce, at_s: float) -> None:
        """Let a node wait until all members of its group have asked for the mean."""
        self._waiting[node] = effect, at_s
        members = resolve_members(effect, node, len(self.hosted_nodes))
        members = tuple(j for j in members if not (self._survives and (j in self.down_nodes or j in self._serving)))
        awaited = [self._waiting[member][0] for member in members if member in self._waiting]
        vectors = [request.x for request in awaited if isinstance(request, AllReduce)]
        if len(vectors) < len(members):
            return
        mean = mean_of(vectors)
        end_s = at_s + self._time.all_reduce_s(members, effect.x.nbytes)
        for member in members:
            del self._waiting[member]
            self.bytes_sent[member] += all_reduce_bytes(mean, len(members))
            self._queue.schedule(end_s, Phase.RESUME, member, partial(self._resume, member, mean.clone()))

    def _retry_all_reduces(self, at_s: float) -> None:
        for node, (effect, _) in [*self._waiting.items()]:
            if isinstance(effect, AllReduce) and node in self._waiting:
                self._all_reduce(node, effect, at_s)

    def _check_one_way(self, node: int, other_way: bool) -> None:
        if other_way:
            raise RuntimeError(f"node {node} pushes and sends messages, which links do not distinguish; use only one")

    def _poll(self, node: int, effect: Poll | Receive, since_s: float, at_s: float) -> None:
        """Let a node poll; if it has to wait, it polls again when something arrives."""
        answer = self._take(node, effect, at_s)
        until_s = effect.until_s if isinstance(effect, Receive) else inf
        if answer or not effect.wait or until_s <= at_s:
            self._queue.schedule(at_s, Phase.RESUME, node, partial(self._resume, node, answer))
        else:
            self._waiting[node] = effect, since_s
            self._queue.schedule(until_s, Phase.POLL, node, partial(self._give_up, node, effect, since_s))

    def _give_up(self, node: int, effect: Poll | Receive, since_s: float, at_s: float) -> None:
        if self._waiting.get(node, (None, 0.0))[0] is effect:
            del self._waiting[node]
            self._poll(node, effect, since_s, at_s)

    def _take(self, node: int, effect: Poll | Receive, at_s: float) -> object:
        if isinstance(effect, Receive):
            return self._messages.take(node, effect)
        taken = self._pushes.take(node)
        if taken and self._time.log is not None:
            self._time.log.write_taken(node, at_s, {sender: arrival.step for sender, arrival in taken.items()})
        return taken

    def _wake(self, node: int) -> None:
        effect, since_s = self._waiting.get(node, (None, 0.0))
        if isinstance(effect, Poll | Receive):
            del self._waiting[node]
            self._queue.schedule(self._queue.now_s, Phase.POLL, node, partial(self._poll, node, effect, since_s))

    def _deliver(self, node: int, message: Message, _at_s: float) -> None:
        self._messages.deliver(node, message)
        self._wake(node)

    def _duplicate(self, node: int, sender: int, number: int) -> None:
        self._log("duplicate", node, self._queue.now_s, number=number, **{"from": sender})

    def _schedule_down(self, node: int, outages: Outages, at_s: float) -> None:
        begins_s = at_s if outages.intervals.contains(at_s) else outages.intervals.next_boundary_s(at_s)
        self._queue.schedule_background(begins_s, node, partial(self._go_down, node, outages))

    def _go_down(self, node: int, outages: Outages, at_s: float) -> None:
        """Take a node down. Its current step is lost, with all that it has not sent or stored in its State."""
        self._log("down", node, at_s, rejoin=outages.rejoin)
        if node not in self._serving:
            self._progress.record_outage(node, at_s)
        self.down_nodes.add(node)
        self._waiting.pop(node, None)
        self._responders.suspend(node)
        self._queue.incarnations[node] += 1
        if node in self._steps:
            self._steps[node].close()
        self._retry_all_reduces(at_s)
        self._schedule_up(node, outages, at_s)

    def _schedule_up(self, node: int, outages: Outages, at_s: float) -> None:
        self._queue.schedule_background(
            outages.intervals.next_boundary_s(at_s), node, partial(self._come_back, node, outages)
        )

    def _come_back(self, node: int, outages: Outages, at_s: float) -> None:
        self._log("up", node, at_s, rejoin=outages.rejoin)
        self._schedule_down(node, outages, at_s)
        if any(other.intervals.contains(at_s) for other in self._time.outages[node]):
            return
        self.down_nodes.discard(node)
        found = self._run.rejoin(node, at_s) if outages.rejoin == "neighbor" else None
        if found is None:
            self._begin(node, at_s)
            return
        neighbor, nbytes = found
        self.bytes_sent[neighbor] += nbytes
        arrival_s = self._time.transfer(neighbor, node, nbytes, at_s).arrivals_s[0]
        self._queue.schedule(arrival_s, Phase.RESUME, node, partial(self._begin, node))

    def _log(self, event: str, node: int, at_s: float, **fields: Any) -> None:
        if self._time.log is not None:
            self._time.log.write_event(event, node=node, at_s=at_s, **fields)

    def _check_all_through(self) -> None:
        left = [node for node in self.hosted_nodes if node not in self._serving]
        if left and not self._run.is_timed:
            raise DeadlockError(f"no node can go on: {describe_waiting(left, self._waiting, self.down_nodes)}")

    def close(self) -> None:
        for step in self._steps.values():
            step.close()
        self._queue.clear()
        self._waiting.clear()
        self._messages.clear()
        self._responders.clear()
        self._pushes.discard_all()
