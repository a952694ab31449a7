"""The simulator of asynchronous runs, in which nodes have no rounds in common.

Nodes step at their own pace, push, poll, send messages, go down and rejoin. A run consists of segments, each one
call of `run_asynchronous`. Nothing is in flight between two segments, so a checkpoint can be written there. A node that
has made its steps of the segment *serves*: it only answers the others, until they are done too.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from typing import Any

from torch import Tensor

from decentral.interface.peer import AllReduce, Computation, Effect, Now, Poll, Push, Receive, Respond, Send
from decentral.interface.processor import Processor
from decentral.runtime.drivers.driver import (
    PENDING,
    AsynchronousRun,
    GradientFunction,
    Step,
    all_reduce_bytes,
    mean_of,
    resolve_members,
)
from decentral.runtime.drivers.lockstep import DeadlockError
from decentral.runtime.simulator.deliveries import Deliveries
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.engine import EventSimulator
from decentral.runtime.simulator.event_queue import EventQueue, Phase
from decentral.runtime.simulator.messages import TimedMessages
from decentral.runtime.simulator.outages import Outages
from decentral.runtime.simulator.pushes import SimulatedPushes
from decentral.runtime.simulator.responders import SimulatedResponders
from decentral.runtime.simulator.watchdog import StarvationWatchdog, Waiting, describe_waiting
from decentral.runtime.transport.state_transfer import MOST_HELPERS


class AsynchronousSimulator(EventSimulator):
    """Simulator of all nodes of a method whose nodes step at their own pace.

    Args:
        starving: steps that the other nodes may make on average while a node waits; more raise a DeadlockError.
        survives: whether an all-reduce goes on without the members that are down or have made their steps.
    """

    def __init__(
        self, gradients: Sequence[GradientFunction], time: VirtualTime, starving: int = 1000, survives: bool = False
    ) -> None:
        super().__init__(gradients, time, EventQueue(len(gradients)))
        self.time_all_reduce = time.all_reduce_s
        self._deliveries = Deliveries(time, self._queue, self.bytes_sent, self._log_duplicate)
        self._messages = TimedMessages(self.hosted_nodes, self._deliveries, self._wake)
        self._pushes = SimulatedPushes(len(gradients), self._deliveries, self._wake)
        self.processors = {node: Processor(real_parameters=time.real_parameters) for node in self.hosted_nodes}
        self._responders = SimulatedResponders(self._deliveries, self._queue, self.processors, time.work_factor)
        self._starving = starving
        self._survives = survives
        self._serving: set[int] = set()  # nodes that have made their steps of this segment
        self.down_nodes: set[int] = set()

    def read_clock(self) -> float:
        return self._queue.now_s

    def advance(self, steps: Mapping[int, Step], round: int) -> dict[int, Tensor]:  # noqa: ARG002
        raise TypeError(f"{type(self).__name__} is not synchronous")

    def run_asynchronous(self, run: AsynchronousRun) -> None:
        """Simulate one segment, and leave its end time and the simulator's state in `run`.

        Raises:
            DeadlockError: a node can never go on, or makes no step while the others make many.
        """
        self._run = run
        snapshot_s = run.next_snapshot_s()
        try:
            self._begin_segment(run)
            # Outages begin and end by background events. `next_s` ignores those, or they would keep a segment running.
            while (next_s := self._queue.next_s) < inf or self._will_any_node_return():
                # A run of a given duration evaluates the models as they are at fixed times, before any later step.
                while next_s > snapshot_s:
                    run.snapshot_models(snapshot_s)
                    snapshot_s = run.next_snapshot_s()
                self._process_next_event()
            self._check_all_finished()
            run.elapsed_s = self._queue.now_s
            run.simulator_state = self._time.capture_state(self._deliveries.numbers, self.down_nodes)
        finally:
            self.close()

    def _begin_segment(self, run: AsynchronousRun) -> None:
        """Begin from the run's saved state only, so that a resumed run equals a run that was never stopped."""
        at_s = run.elapsed_s
        self._queue.now_s = at_s
        self._watchdog = StarvationWatchdog(len(self.hosted_nodes), self._starving)
        self._serving.clear()
        states = run.simulator_state or {}
        self.down_nodes = {node for node, state in states.items() if state.is_down}
        self._time.restore_state(states)
        for node, state in states.items():
            for receiver, link in state.links.items():
                self._deliveries.numbers.restore(node, receiver, link.numbers)
        for node in self.hosted_nodes:
            if node not in self.down_nodes:
                self._begin_step(node, at_s)
            for outages in self._time.outages.get(node, ()):
                if node in self.down_nodes and outages.intervals.contains(at_s):
                    self._schedule_up(node, outages, at_s)
                else:
                    self._schedule_down(node, outages, at_s)

    def _will_any_node_return(self) -> bool:
        """Whether a node that is down still has steps to make, and its outage will end."""
        now_s = self._queue.now_s
        return any(
            outages.intervals.contains(now_s) and outages.intervals.next_boundary_s(now_s) < inf
            for node in self.down_nodes - self._serving
            for outages in self._time.outages[node]
        )

    def _process_next_event(self) -> None:
        first = self._queue.pop()
        if first is None:
            return
        # All nodes that poll at this time take what has arrived before any of them goes on.
        events = self._queue.pop_polls(first) if first.phase is Phase.POLL else [first]
        for event in events:
            event.action(event.at_s)

    def _begin_step(self, node: int, at_s: float) -> None:
        """Begin a node's next step, or let the node serve if it has made all of its steps."""
        step = self._run.begin_step(node, at_s)
        if step is None:
            self._serving.add(node)
            step = self._run.serve(node)
            self._retry_all_reduces(at_s)
        self._steps[node] = step
        self._schedule_resume(node, None, at_s)

    def _finish_step(self, node: int, loss: Tensor, at_s: float) -> None:
        if node in self._serving:
            return
        if self._time.log is not None:
            self._time.log.write_step(node, at_s)
        self._run.end_step(node, loss, at_s)
        self._watchdog.record_step(node, self.down_nodes | self._serving, at_s, self._waiting)
        self._begin_step(node, at_s)

    def _perform(self, node: int, effect: Effect[Any], at_s: float) -> object:
        match effect:
            case Computation():
                answer = effect.ask(self._gradients[node])
                end_s = self._begin_computation(node, effect, at_s)
                self._schedule_resume(node, answer, end_s)
                return PENDING
            case Poll() | Receive():
                self._queue.schedule(at_s, Phase.POLL, node, partial(self._poll, node, effect, at_s))
                return PENDING
            case Push():
                if self._messages.is_used:
                    raise _pushes_and_messages_error(node)
                self._pushes.push(node, effect, at_s)
                return None
            case Send():
                if self._pushes.is_used:
                    raise _pushes_and_messages_error(node)
                self._messages.send(node, effect, at_s)
                return None
            case Respond():
                self._responders.settle(node, effect, at_s)
                return None
            case AllReduce():
                self._join_all_reduce(node, effect, at_s)
                return PENDING
            case Now():
                return at_s
            case _:
                raise TypeError(
                    f"the simulator does not support the effect {type(effect).__name__} in an asynchronous run"
                )

    def _join_all_reduce(self, node: int, effect: AllReduce, at_s: float) -> None:
        """Let a node wait in an all-reduce; if it is the last member to join, resume all members with the mean."""
        self._waiting[node] = Waiting(effect, at_s)
        members = resolve_members(effect, node, len(self.hosted_nodes))
        if self._survives:
            members = tuple(j for j in members if j not in self.down_nodes and j not in self._serving)
        awaited = [self._waiting[member].effect for member in members if member in self._waiting]
        vectors = [request.x for request in awaited if isinstance(request, AllReduce)]
        if len(vectors) < len(members):
            return
        mean = mean_of(vectors)
        end_s = at_s + self._time.run_all_reduce(members, effect.x.nbytes, at_s)
        for member in members:
            del self._waiting[member]
            self.bytes_sent[member] += all_reduce_bytes(mean, len(members))
            self._schedule_resume(member, mean.clone(), end_s)

    def _retry_all_reduces(self, at_s: float) -> None:
        """Complete the all-reduces that only waited for a node that has now gone down, or made its last step."""
        for node, wait in [*self._waiting.items()]:
            if isinstance(wait.effect, AllReduce) and node in self._waiting:
                self._join_all_reduce(node, wait.effect, at_s)

    def _poll(self, node: int, effect: Poll | Receive, since_s: float, at_s: float) -> None:
        """Resume a node with what has arrived, or let it wait for the next arrival or the effect's deadline."""
        answer = self._take_arrivals(node, effect, at_s)
        deadline_s = effect.until_s if isinstance(effect, Receive) else inf
        if answer or not effect.wait or deadline_s <= at_s:
            self._schedule_resume(node, answer, at_s)
        else:
            self._waiting[node] = Waiting(effect, since_s)
            self._queue.schedule(deadline_s, Phase.POLL, node, partial(self._time_out, node, effect, since_s))

    def _time_out(self, node: int, effect: Poll | Receive, since_s: float, at_s: float) -> None:
        """Let a node poll a last time at an effect's deadline, if the node still waits in that effect."""
        if node in self._waiting and self._waiting[node].effect is effect:
            del self._waiting[node]
            self._poll(node, effect, since_s, at_s)

    def _take_arrivals(self, node: int, effect: Poll | Receive, at_s: float) -> object:
        """Return the next message or None for `Receive`, and all pushes by sender for `Poll`."""
        if isinstance(effect, Receive):
            return self._messages.take(node, effect)
        arrivals = self._pushes.take(node)
        if arrivals and self._time.log is not None:
            self._time.log.write_taken(node, at_s, {sender: arrival.step for sender, arrival in arrivals.items()})
        return arrivals

    def _wake(self, node: int) -> None:
        wait = self._waiting.get(node)
        if wait is not None and isinstance(wait.effect, Poll | Receive):
            del self._waiting[node]
            poll = partial(self._poll, node, wait.effect, wait.since_s)
            self._queue.schedule(self._queue.now_s, Phase.POLL, node, poll)

    def _log_duplicate(self, node: int, sender: int, number: int) -> None:
        self._time.log_event("duplicate", node, self._queue.now_s, number=number, **{"from": sender})

    def _schedule_down(self, node: int, outages: Outages, at_s: float) -> None:
        down_s = outages.intervals.next_inside_s(at_s)
        self._queue.schedule_background(down_s, node, partial(self._go_down, node, outages))

    def _go_down(self, node: int, outages: Outages, at_s: float) -> None:
        """Take a node down. Its current step is lost, with all that it has not sent or stored in its State."""
        self._time.log_event("down", node, at_s, rejoin=outages.rejoin)
        if node not in self._serving:
            self._watchdog.record_outage(node, at_s)
        self.down_nodes.add(node)
        self._responders.suspend(node)
        self._queue.cancel_events(node)
        self._stop_step(node)
        self._retry_all_reduces(at_s)
        self._schedule_up(node, outages, at_s)

    def _schedule_up(self, node: int, outages: Outages, at_s: float) -> None:
        up_s = outages.intervals.next_boundary_s(at_s)
        self._queue.schedule_background(up_s, node, partial(self._rejoin, node, outages))

    def _rejoin(self, node: int, outages: Outages, at_s: float) -> None:
        """End an outage. Unless the node is in another outage too, it steps again, perhaps with a neighbor's model."""
        self._time.log_event("up", node, at_s, rejoin=outages.rejoin)
        self._schedule_down(node, outages, at_s)
        if any(other.intervals.contains(at_s) for other in self._time.outages[node]):
            return
        self.down_nodes.discard(node)
        model_source = self._run.rejoin(node, at_s) if outages.rejoin == "neighbor" else None
        if model_source is None:
            self._begin_step(node, at_s)
            return
        (neighbor, *others), nbytes = model_source
        self.bytes_sent[neighbor] += nbytes
        # As in a real run. If one neighbor sent all, its line would be blocked, and it would be late in all its groups.
        helpers = [other for other in others if other not in self.down_nodes][:MOST_HELPERS]
        arrival_s = self._time.transfer(neighbor, node, nbytes, at_s, helpers).arrivals_s[0]
        self._queue.schedule(arrival_s, Phase.RESUME, node, partial(self._begin_step, node))

    def _check_all_finished(self) -> None:
        """Raise DeadlockError if a node has steps left, unless the run ends at a time (`is_timed`) and not by steps."""
        unfinished = [node for node in self.hosted_nodes if node not in self._serving]
        if unfinished and not self._run.is_timed:
            raise DeadlockError(f"no node can continue: {describe_waiting(unfinished, self._waiting, self.down_nodes)}")

    def close(self) -> None:
        super().close()
        self._messages.clear()
        self._responders.clear()
        self._pushes.discard_all()


def _pushes_and_messages_error(node: int) -> RuntimeError:
    return RuntimeError(f"node {node} pushes and sends messages, which links do not distinguish; use only one")
