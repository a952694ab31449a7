"""One node of a run. It owns no loop: it runs its method until the method needs a gradient, and then returns.

    request = node.begin()
    while request is not None:
        request = node.answer(request.ask(gradient))

A simulator advances the steps of all its nodes itself, and calls `prepare`, `next_step` and `end_step` between them.
An asynchronous run consists of segments, between which no message is in flight: `begin` starts a segment, and `drain`
ends it at all nodes.

If a node has several ranks, each has a `Node` for its share of the model, and all make the same calls.
"""

import logging
from collections.abc import Callable, Mapping
from copy import copy
from functools import partial
from math import inf
from time import monotonic
from typing import Any
from weakref import finalize

import torch
from torch import Tensor

from decentral.interface.absence import begin_step
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Computation, Effect, LossAndGradient, Mix, Peer
from decentral.interface.resets import NEVER, ResetLog, ResetPhase
from decentral.runtime import pieces
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.drivers.driver import Driver, FinishedStep, Step, advance_step
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.drivers.traced_steps import StepTracer
from decentral.runtime.events import log_event
from decentral.runtime.handover import Stateful
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.health.spike_guard import NoGuard, SpikeGuard
from decentral.runtime.method_state import copy_fields, load_fields, pack_copied_fields, save_fields
from decentral.runtime.node_reporting import HealthReporting, NoReporting
from decentral.runtime.step_checks import check_step
from decentral.runtime.transport.groups.node_ranks import NodeRanks

NO_END = 1 << 62
"""More rounds than any run has."""

OpenStep = Callable[[Algorithm, State, Peer], Step]
"""Returns the coroutine of a node's next step."""
Perform = Callable[[Effect[Any]], Any]
"""Performs an effect that communicates, and returns its answer."""


class Node:
    """Algorithm, state and peer of one node. It knows no data, files or evaluations.

    Args:
        x: `(d,)`, the initial model, which the node trains in place.

    Attributes:
        survives: whether the node goes on when others fail; see `SurvivingNode`.
        round: number of steps completed.
        origin: the round in which the algorithm last started anew; it counts its rounds from there.
        last_round: number of rounds of the run, as far as it is known.
        segment: number of the present or next segment of an asynchronous run, the same at all nodes.
        elapsed_s: time of an asynchronous run at the start of the segment.
        request: the computation that the step under way awaits.
        loss: `()`, of the last step.
        shared: by name, what is equal at all nodes besides model and local optimizer, such as a scheduler.
        ranks: the processes of this node.
        guard: checks that a step does not spoil the other nodes' models.
        renewals: how often the method's state was loaded or begun anew.
        effect_count: how often the step under way has communicated.
        waits_since: `monotonic()` when the node began to communicate; None while it does not communicate.
        waited_s: seconds spent in communication so far.
        is_prepared: whether `prepare` has been called for the next step.
    """

    is_guarded = True
    survives = False

    def __init__(self, algorithm: Algorithm, x: Tensor, peer: Peer, driver: Driver) -> None:
        self.algorithm = algorithm
        self.peer = peer
        self.driver = driver
        peer.processor = driver.processors.get(peer.node, peer.processor)
        peer.resets = ResetLog([*(block.start for block in peer.layout), len(x)], x.device)
        self.state: State = algorithm.init(x, peer)
        self.x: Tensor = getattr(self.state, "x", x)  # a trial finds out if `init` has returned no State
        self.round = 0
        self.origin = 0
        self.effect_count = 0
        self.last_round = NO_END
        self.segment = 1
        self.elapsed_s = 0.0
        self.waited_s = 0.0
        self.request: Computation[Any] | None = None
        self.loss: Tensor | None = None
        self.shared: dict[str, Stateful] = {}
        self._open_step: OpenStep = begin_step
        self.tracer: StepTracer | None = None
        self._wait_hooks: list[Callable[[], None]] = []
        self.waits_since: float | None = None
        self._step: Step | None = None
        self.is_prepared = False
        self.is_in_segment = False
        self._must_resume = False  # whether the method's `resume` is due before the next segment
        self.ranks = NodeRanks()
        self.guard = NoGuard()
        self.renewals = 0
        self._reporting = NoReporting()
        if isinstance(driver, RankDriver):
            self._rank = driver
            self._perform: Perform = driver.answer
            self.ranks = driver.ranks
            # Sums of 16 bits need the wider numbers of `weighted_sum`.
            peer.mixes_in_pieces = x.nbytes > pieces.LARGE_BYTES and x.itemsize >= 4
            if driver.health is not None:
                self._watch_health(driver.health)
        peer.max_over_ranks = partial(self.ranks.max, "a step")
        if peer.node == 0 and self.ranks.is_first:
            peer.announce = partial(log_event, logging.INFO)

    def _watch_health(self, health: NodeHealth) -> None:
        """Begin to report the node's progress, and to guard its steps if the run has a guard."""
        self._reporting = HealthReporting(health, self.algorithm, self.peer)
        if self.ranks.is_first and (clock := self._reporting.watch_waits(self.x.device)):
            self.register_effect_hook(clock.answer)
        health.reporter.start()
        finalize(self, health.reporter.stop).atexit = False
        if self.is_guarded and health.has_guard and self.algorithm.communicates and not self.algorithm.liars:
            self.guard = self._build_guard(health)
            self.peer.before_update = self.guard.watch
            self.peer.after_update = self.guard.pause

    def _build_guard(self, health: NodeHealth) -> SpikeGuard:
        return SpikeGuard(self.x, self.peer.layout, self.algorithm, health)

    def register_step_hook(self, hook: Callable[[OpenStep, Algorithm, State, Peer], Step]) -> None:
        """Open each step by `hook(open_step, algorithm, state, peer)`, which calls `open_step` with the other three.

        The hook that is registered last is called first.
        """
        self._open_step = partial(hook, self._open_step)

    def register_effect_hook(self, hook: Callable[[Perform, Effect[Any]], object]) -> None:
        """Answer each effect that communicates by `hook(perform, effect)`, where `perform` passes an effect on.

        The hook that is registered last is called first. Only a real process's node takes such hooks.
        """
        self._perform = partial(hook, self._perform)

    def register_wait_hook(self, hook: Callable[[], None]) -> None:
        """Call `hook()` in each step of a real process, before the step communicates for the first time."""
        self._wait_hooks.append(hook)

    @property
    def is_running(self) -> bool:
        """True from the beginning of a step to its end."""
        return self._step is not None

    def begin(self) -> Computation[Any] | None:
        """Run the next step up to its first request; return None if it has ended without one.

        Raises:
            LostNeighborError: a neighbor failed or timed out.
        """
        if not self.is_prepared:
            self.prepare()
        if self.algorithm.is_asynchronous and not self.is_in_segment:
            self.start_segment()
        self._rank.begin_round(self.round)
        step = self.next_step()
        self.effect_count = 0
        self._step = step if self.tracer is None else self.tracer.trace_round(step, self.round)
        return self._advance(None)

    def answer(self, result: object) -> Computation[Any] | None:
        """Give the step the result of its request, and run it to the next; return None at its end."""
        if isinstance(result, LossAndGradient):
            self.guard.check_gradient(result.gradient)
        return self._advance(result)

    def withdraw(self) -> None:
        """Give up the step under way; the next `begin` starts it again."""
        if self._step is not None:
            self._step.close()
        self._step = self.request = None

    def abort(self, error: BaseException) -> None:
        """Give up the step under way because of an error."""
        self.withdraw()
        self.is_prepared = False
        self._rank.note_error(error)

    def _advance(self, answer: object) -> Computation[Any] | None:
        """Send the step an answer, and perform its effects until it requests a computation or ends."""
        assert self._step is not None
        try:
            while True:
                effect = advance_step(self._step, answer)
                if isinstance(effect, FinishedStep):
                    break
                if isinstance(effect, Computation):
                    self.request = effect
                    self.guard.watch()
                    return effect
                answer = self._communicate(effect)
            self.guard.check()
            self.guard.watch()
            self._rank.end_round()
            self._step = self.request = None
            self.end_step(effect.loss)
        except BaseException as error:
            self.abort(error)
            raise
        return None

    def _communicate(self, effect: Effect[Any]) -> object:
        if isinstance(effect, Mix) and effect.work is not None:
            effect = Mix(effect.x, effect.row, self.guard.follow_pieces(effect.work))
        self.guard.pause()
        self.effect_count += 1
        self._reporting.record_effects(self.effect_count)
        if self.effect_count == 1:
            for hook in self._wait_hooks:
                hook()
        self.waits_since = began = monotonic()
        try:
            with self._rank.report_activity(Activity.WAITING):
                return self._perform(effect)  # `RankDriver.answer`, behind the hooks of `register_effect_hook`
        finally:
            self.waited_s += monotonic() - began
            self.waits_since = None

    def prepare(self) -> bool:
        """Get ready for the next step; return whether that has replaced the node's round and state."""
        self.is_prepared = True
        return False

    def next_step(self) -> Step:
        """Return the coroutine of the next step, with that round's learning rate."""
        self.peer.round = self.round - self.origin
        self.state.local.begin_round(self.round)
        # `algorithm.step(state, peer)`, behind the hooks of `register_step_hook`; an absent node gets an empty step.
        return self._open_step(self.algorithm, self.state, self.peer)

    def end_step(self, loss: Tensor) -> None:
        """Count a step that has ended; raise ConfigError if the method has broken its contract."""
        check_step(self.algorithm, self.state, self.x, loss)
        self.round += 1
        self.loss = loss
        self.is_prepared = False
        self._reporting.record_step(self.round, self.waited_s, self.state)

    def start_segment(self, limit_s: float = inf) -> None:
        """Start a segment of an asynchronous run, without waiting for others; no wait of a step outlasts `limit_s`."""
        if self._must_resume:
            self.resume()
        self._rank.start_segment(self.segment, self.elapsed_s, limit_s)
        self.is_in_segment = True
        if self.tracer is not None:
            self.tracer.begin_segment()

    def resume(self) -> None:
        """Let the method go on after the end of a segment."""
        self.peer.round = self.round - self.origin
        self._must_resume = False
        self.algorithm.resume(self.state, self.peer)

    def serve(self) -> Step:
        """Return the coroutine that answers neighbors after the node's last step of a segment."""
        return self.algorithm.serve(self.state, self.peer)

    def drain(self) -> None:
        """End the present segment, if any: serve neighbors until all nodes stop and no message is in flight.

        Raises:
            LostNeighborError: another node is gone, or much slower than this one.
        """
        if self.is_in_segment:
            self._end_segment()
            self._count_segment()
            self.guard.watch()

    def _end_segment(self) -> None:
        assert not self.is_running
        self.is_in_segment = self.is_prepared = False
        self.guard.pause()
        began = monotonic()
        try:
            with self._rank.report_activity(Activity.WAITING, "the end of its steps"):
                self._serve_until_quiet()
            self._rank.count_node_bytes()
        except BaseException as error:
            self.abort(error)
            raise
        finally:
            self.elapsed_s = self._rank.now_s()
            self.waited_s += monotonic() - began

    def _serve_until_quiet(self) -> None:
        self._rank.drain(self.serve if self.tracer is None else self.tracer.trace_serving(self.serve))

    def _count_segment(self) -> None:
        self.segment += 1
        self._must_resume = True

    def release(self) -> None:
        """Free all but the model and the local optimizer. No step may follow.

        The peer and the hooks refer back to the node and its owner, so without this only the garbage collector could
        free them.
        """
        self.state = State(self.x, self.state.local)
        self.peer = Peer(self.peer.node, self.peer.nodes, self.peer.rows, self.peer.layout)
        self.guard = NoGuard()
        self.shared.clear()
        self._reporting = NoReporting()
        self._open_step = begin_step
        self._perform = self._rank.answer
        self._wait_hooks.clear()

    def restart(self, keep: Mapping[str, Any] | None = None) -> None:
        """Initialize the method's state anew from the present model; `keep` has values of fields that are to stay."""
        self.driver.finish_exchanges()
        self.guard.forget()
        self.peer.round = 0
        self.state = self.algorithm.init(self.x, self.peer)
        for name, value in (keep or {}).items():
            setattr(self.state, name, value)
        if keep is None:
            self._replace_resets(None)
            self.origin = self.round

    def _replace_resets(self, times: list[int] | None) -> None:
        """Give the log of resets the saved times of another state of the method, or none."""
        self.peer.resets.times = None if times is None else torch.tensor(times, device=self.x.device)
        self.renewals += 1

    def state_dict(self, is_reset: Tensor | None = None) -> dict[str, Any]:
        """Return a copy of the rounds and of the algorithm's state, without the model and the local optimizer.

        Within a segment, it is the state of a node that has lost its links, and with them all that was in flight.

        Args:
            is_reset: `(p,)`, the parameters that count in the copy as reset before the next round.
        """
        self.driver.finish_exchanges()
        saved = pack_copied_fields(self._copy_without_links()) if self.is_in_segment else save_fields(self.state)
        resets = copy(self.peer.resets)
        if is_reset is not None:
            resets.record(is_reset, ResetPhase.BEFORE_ROUND.of(self.round - self.origin))
        if resets.times is not None and resets.times.max() > NEVER:
            saved["resets"] = resets.times.tolist()
        return {"round": self.round, "origin": self.origin, **saved}

    def _copy_without_links(self) -> State:
        with self._rank.hold_responder():
            state = copy_fields(self.state)
        for neighbor in self._rank.linked_nodes:
            self.algorithm.forget(state, neighbor)
        self.algorithm.come_back(state, self.peer)
        return state

    def load_state_dict(self, saved: Mapping[str, Any]) -> set[str]:
        """Load what `state_dict` has returned; return the names of the state's fields that it has.

        Raises:
            ConfigError: the saved state has fields that this node's state lacks.
        """
        self.driver.finish_exchanges()
        self.guard.forget()
        names = load_fields(self.state, saved)
        self.round = int(saved["round"])
        self.origin = saved.get("origin", 0)
        self._replace_resets(saved.get("resets"))
        self._must_resume = self.algorithm.is_asynchronous
        return names
