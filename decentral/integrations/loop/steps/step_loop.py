"""Implements `optimizer.steps`: a loop that runs until the whole job has spent a budget of steps or seconds.

The loop has one pass (one run of its body) for each gradient that this node has to compute. A script's loops follow
each other on the job's steps: two calls of `steps(100)` are steps 0 to 99 and 100 to 199. Steps that are done already,
as after a load, are skipped. `Resumption` says where the first loop after a load begins.

With a synchronous method, the job's step is the number of rounds. With an asynchronous method, each node has its own
pace, and the job's step is the mean of the nodes' steps, which `JobStep` counts. Such a method runs in segments,
between which no message is in flight; `self._watcher.drain()` ends a segment.

A timed loop in rounds runs to a fixed step too, which the nodes put off there while time is left. It requests no
`Stop`, since all nodes would then have to catch up with the furthest, which may be many rounds ahead.

The ranks of a node must have the same passes. So they all use the largest of their clocks and counts.

Each wrapped optimizer has one `StepLoop`, and `GossipOptimizer.steps` returns its `iterate`.
"""

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from math import isfinite
from numbers import Integral, Real
from time import monotonic
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decentral.errors import ConfigError, Notice, find_stack_level
from decentral.integrations.loop.optimizers.inner_optimizers import has_stepped
from decentral.integrations.loop.optimizers.schedulers import LoopSchedulers
from decentral.integrations.loop.state.newest_state import NewestState
from decentral.integrations.loop.steps.budget import Budget
from decentral.integrations.loop.steps.resumption import Call, LoopRecord, Resumption
from decentral.integrations.loop.steps.skipped_passes import SkippedPasses
from decentral.integrations.loop.watch.script_collectives import CollectiveWatch
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.runtime.coordination.asynchronous_stop import AsynchronousStop
from decentral.runtime.coordination.job_step import JobStep
from decentral.runtime.coordination.loop_end import LoopEnd, Reason
from decentral.runtime.coordination.stop import Stop
from decentral.runtime.coordination.synchronous_stop import SynchronousStop
from decentral.runtime.launch.world import World
from decentral.runtime.transport.store.errors import StoreError

CALLS_PER_EPOCH = 10**6
"""Loop numbers that each epoch has for itself, so that ranks agree on them wherever their scripts have begun."""


class StepLoop:
    """Runs the loops of `optimizer.steps` for one wrapped optimizer, and keeps the job's step between them.

    Args:
        list_watchers: returns the watchers of all wrapped optimizers of this rank, by the number of their model.

    Attributes:
        is_over: whether the job has ended all loops without this node; see `SurvivingLoop`.
        convert_step: returns the step that schedulers are to be at, for the job's step.
    """

    is_over = False
    _may_skip_steps = False  # whether a synchronous method's step can rise by more than one

    def __init__(
        self,
        world: World,
        watcher: Watcher,
        list_watchers: Callable[[], Mapping[int, Watcher]],
        newest_state: NewestState,
    ) -> None:
        replica = watcher.replica
        driver = replica.driver
        self._watcher = watcher
        self.newest_state = newest_state
        self.convert_step: Callable[[int], int] = int
        self._collectives = CollectiveWatch(driver) if replica.has_own_pace and world.size > 1 else None
        self._stop: Stop | None = None  # in a loop that any node may end
        self._skipped_passes = SkippedPasses(world, watcher, list_watchers)
        self._world = world
        self._driver = driver
        self._replica = replica
        self._coordination = driver.coordination
        self._resumption = Resumption(world)
        self._call: Call | None = None  # the script's call of `optimizer.steps` that is under way
        self._is_stopped = False  # by `decentral stop`
        self._budget = Budget()
        self._calls = 0  # number of this process's latest loop; `_budget.call` is larger if the job is ahead
        self._span: range | None = None  # the steps of the script's whole call, if that is divided into several loops
        self._began = monotonic()
        self._step_count = 0  # `replica.step_count` at the end of the last loop
        self._finished_steps = 0  # the job's step at the end of the last loop, for an asynchronous method
        self._total: JobStep | None = None  # counts the job's steps within a loop of an asynchronous method
        self._schedulers = LoopSchedulers(None, [], 0, may_jump=False)
        self._has_found_schedulers = False  # in this call, whose loops share them: the search reads the whole heap
        self._has_left_loop = False  # whether the script has left the last loop early
        self._end: LoopEnd | None = None  # the end of the last loop, until the ranks have agreed on its step
        self._has_warned = False
        self._is_skipping = True  # for an asynchronous method: True until a loop has steps to take
        self._max_in_node = partial(world.ranks.max, "optimizer.steps")
        self._spent_s = 0.0  # seconds spent in the latest loop, as the node's ranks have last agreed

    @property
    def calls(self) -> int:
        """The number of the latest loop that this process has begun or skipped; 0 before the first."""
        return self._calls

    @property
    def job_step(self) -> int:
        """The job's step: the number of rounds, or for an asynchronous method the mean number of steps of a node."""
        if not self._replica.is_asynchronous:
            return self._replica.round
        if not self._watcher.is_in_loop:
            return self._finished_steps + self._replica.step_count - self._step_count
        done = self._budget.done if self._total is None or self._world.ranks.size > 1 else self._total.steps
        step = self._budget.first + done
        return step if self._budget.seconds is not None else min(step, max(self._budget.end, self._budget.first))

    @job_step.setter
    def job_step(self, step: int) -> None:
        # This has an effect only for an asynchronous method. Otherwise the job's step is `replica.round`.
        self._finished_steps = step - (self._replica.step_count - self._step_count)

    def skip_to(self, step: int) -> None:
        """Let the job begin at `step`, even without a loaded state."""
        self._has_warned = True
        if step != self.job_step:
            self._move_to(step)

    def _move_to(self, step: int) -> None:
        if self._replica.is_asynchronous:
            self.job_step = step
        else:
            self._replica.round = step
            self._replica.restart()

    def _resume_at(self, step: int) -> None:
        """Take the model for a checkpoint of `step`, which the script has loaded by its own means."""
        if self._calls or self._replica.step_count:
            raise ConfigError(
                f"found start={step} after training has begun, at step {self.job_step}; pass `start` only to the first "
                "loop of `optimizer.steps`, since later loops continue from it"
            )
        self._move_to(step)
        self.newest_state.see_load(step, {})

    def describe_place(self) -> dict[str, Any]:
        """Return what a saved state needs for `see_load`, besides the job's step."""
        self._record_call(is_running=True)
        return self._resumption.state_dict() | self.newest_state.name_job()

    def see_load(self, saved: Mapping[str, Any]) -> None:
        """Go on from a state of `decentral.state_dict` that the replica has loaded."""
        self.job_step = saved.get("job_step", self._replica.round)
        self.newest_state.see_load(self.job_step, saved)
        if self._call is None:  # a call that is under way keeps its end
            self._resumption.see_load(saved)

    def _record_call(self, *, is_running: bool) -> None:
        call = self._call
        if call is not None and call.steps:
            first = self._get_span().start
            epoch = call.epoch if self._calls >= self._budget.call else None  # or the span is that of a later epoch
            self._resumption.latest = LoopRecord(first, first + call.steps, epoch, is_running)

    def agree_on_start(self, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> None:
        """Take the newest checkpoint that any node has loaded. All ranks call this before their first loop."""
        self.job_step = self.newest_state.agree(self.job_step, scheduler, optimizers)

    @property
    def progress(self) -> float:
        """The fraction of the latest loop's budget that is spent, from 0 to 1."""
        budget = self._budget
        if budget.seconds is not None:
            spent_s = self._spent_s if self._world.ranks.size > 1 else monotonic() - self._began
            return min(spent_s / budget.seconds, 1.0)
        span = self._get_span()
        return min((self.job_step - span.start) / max(len(span), 1), 1.0)

    def _get_span(self) -> range:
        """Return the job's steps for which the script's latest call of `optimizer.steps` stands."""
        return self._span or range(self._budget.start, self._budget.end)

    @property
    def is_behind(self) -> bool:
        """Whether the job is further along in the script than this node. The node's ranks read this together."""
        return False

    def check_outside(self, action: str) -> None:
        """Raise ConfigError if `action`, a call of all ranks, is made in a loop whose passes differ by rank."""
        if self._watcher.is_in_loop and self._replica.has_own_pace:
            raise ConfigError(
                f"found {action} within `optimizer.steps`, whose iterations differ by rank with this method; call it "
                "between two loops, or in a callback of `every`; after a `break`, delete any variable that holds the "
                "loop, such as a progress bar"
            )

    def finish_left_loop(self, *, moves_schedulers: bool = True) -> None:
        """Complete the end of an asynchronous method's last loop: end its segment, and agree on the job's step.

        All ranks call this together. After a loop that a rank has left early, this is where they wait for each other.
        It does nothing for a synchronous method, or if the ranks have agreed already.
        """
        if self._end is None:
            return
        self._drain()
        step = int(self._max_in_node(self._end.read_common_step()))
        self._end = None
        self._budget.end = step if self._budget.seconds is not None else min(step, self._budget.end)
        self._finished_steps = step
        self._step_count = self._replica.step_count  # the pass that was left does not count as a step of the job
        if moves_schedulers:
            self._update_schedulers()

    def _drain(self) -> None:
        with self._collectives.watch_end() if self._collectives else nullcontext():
            self._watcher.drain()

    def follow_others(self) -> None:
        """If this rank has left its last loop early, bring the schedulers to the job's step; for `finish_steps`."""
        if self._has_left_loop:
            self._update_schedulers()

    def check_arguments(self, steps: object, seconds: object, start: object, epoch: object, scheduler: object) -> None:
        """Raise ConfigError unless exactly one budget is given, and all arguments of `optimizer.steps` are valid."""
        is_count = isinstance(steps, Integral) and int(steps) >= 0 and seconds is None
        is_time = steps is None and isinstance(seconds, Real) and isfinite(seconds) and float(seconds) > 0
        if not (is_count or is_time):
            raise ConfigError(
                f"found optimizer.steps({steps!r}, seconds={seconds!r}); required: either a whole number of steps or "
                "a positive number of seconds"
            )
        if start is not None and not (isinstance(start, Integral) and int(start) >= 0):
            raise ConfigError(f"found start={start!r}; required: the number of completed steps, 0 or more")
        if epoch is not None and not (isinstance(epoch, Integral) and int(epoch) >= 0):
            raise ConfigError(f"found epoch={epoch!r}; required: the number of the epoch, 0 or more")
        if scheduler is not None and not isinstance(scheduler, LRScheduler):
            raise ConfigError(f"found a {type(scheduler).__name__} as `scheduler`; required: a torch LRScheduler")

    def iterate(self, call: Call, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> Iterator[int]:
        """Yield the job's step whenever this node has to compute a gradient; see `GossipOptimizer.steps`."""
        if not self.is_over:
            with self.enter_call(call, scheduler, optimizers):
                yield from self._run(call.steps, call.seconds, scheduler, optimizers)

    @contextmanager
    def enter_call(self, call: Call, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> Iterator[None]:
        """Begin a call of `optimizer.steps`, whose loops run within the context."""
        self._finish_last_loop()
        start = call.start
        if self._calls >= self._budget.call:  # otherwise the budget is that of the job, which is further
            next_step = self._find_next_start()
            is_first = not (self._calls or self._replica.step_count)
            first = self._resumption.find_first_step(call, self.job_step, next_step, is_first=is_first)
            self._budget.end += first - next_step
            # A script that begins at a later epoch has loaded its own checkpoint. A restarted one gets the job's step.
            if is_first and first > self.job_step and not self._world.returns:
                start = max(start or 0, first)
        self.begin_call(start, scheduler, optimizers)
        self.enter_epoch(call.epoch or 0)
        outer_call = self._call  # if a callback of `every` makes this call
        self._call = call
        try:
            yield
        finally:
            self._record_call(is_running=False)
            self._call = outer_call

    def enter_epoch(self, epoch: int) -> None:
        """Give the next loops the numbers of an epoch. A restarted script may begin at any epoch."""
        self._calls = max(self._calls, epoch * CALLS_PER_EPOCH)

    def begin_call(self, start: int | None, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> None:
        """Bring the ranks to the step from which a call of `optimizer.steps` goes on."""
        self._finish_last_loop()
        self._span = None
        self._has_found_schedulers = False
        if start is not None and start > self.job_step:
            self._resume_at(start)
        self.agree_on_start(scheduler, optimizers)
        if start is None:
            self._warn_of_lost_step(optimizers[0])

    def _finish_last_loop(self) -> None:
        self._replica.check_can_begin()
        if self._watcher.is_in_loop:
            raise ConfigError(
                "found a loop of `optimizer.steps` within another one; finish the first loop before you start the "
                "second"
            )
        self.finish_left_loop()

    def agree_on_span(self, steps: int) -> range:
        """Return the job's steps for which this call stands. A node that is behind learns them from the job."""
        first = self._find_next_start()
        bounds = [first, first + steps]
        with suppress(StoreError):  # the store is gone
            bounds = self._coordination.decide(f"span of loop {self._calls + 1}", bounds)
        if not self._budget.call:  # ranks that have loaded different checkpoints may begin at different steps
            self._budget.end += bounds[0] - first
        self._span = range(*bounds)
        return self._span

    def _find_next_start(self) -> int:
        steps_between_loops = self._replica.step_count - self._step_count
        return self._budget.end + steps_between_loops

    def iterate_part(self, steps: int, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> Iterator[int]:
        """Run the next loop of a call that is divided into several, after `begin_call` and `agree_on_span`."""
        if not self.is_over:
            self._finish_last_loop()
            yield from self._run(steps, None, scheduler, optimizers)

    def iterate_open_part(self, end: int, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> Iterator[int]:
        """Yield the passes up to the job's step `end`, in a loop that any node may end sooner by `request_end`."""
        self._finish_last_loop()
        self._resumption.forget_load()
        name = f"loop {self._calls + 1}"
        if self._replica.is_asynchronous:
            self._stop = AsynchronousStop(self._coordination, name)
        else:
            self._stop = SynchronousStop(self._coordination, name, self._world.transport.timeout_s)
        try:
            yield from self._run(end - self._find_next_start(), None, scheduler, optimizers)
        finally:
            self._stop = None

    def request_end(self) -> None:
        """Ask all nodes to end the loop of `iterate_open_part` soon. The node's ranks call this together."""
        if self._stop is not None:
            self._stop.request(self._replica.round)

    def _is_due(self, stop: Stop | None) -> bool:
        """Return whether the node stops before its next step. Its first rank asks for all of them."""
        if stop is None:
            return False
        return bool(self._max_in_node(self._world.ranks.is_first and stop.is_due(self._replica.round)))

    def follow_step(self) -> None:
        """Bring the schedulers to the job's step, after `convert_step` has changed."""
        self._update_schedulers()

    def expect_skipped_pass(self) -> None:
        """Do not warn that the pass under way ends without a step."""
        self._skipped_passes.is_expected = True

    @property
    def has_ended(self) -> bool:
        """Whether all further loops are empty, since the job is over or was stopped."""
        return self.is_over or self._is_stopped

    def is_with_job(self) -> bool:
        """Return whether the job goes on, and expects this node after its last loop. Its ranks call this together."""
        return not (self.has_ended or self.is_behind)

    def _run(
        self, steps: int | None, seconds: float | None, scheduler: LRScheduler | None, optimizers: list[Optimizer]
    ) -> Iterator[int]:
        replica = self._replica
        self._calls += 1
        if self._is_stopped or self._calls < self._budget.call:  # or the job is in a later loop
            return
        self._open(steps, seconds, scheduler, optimizers)
        self._watcher.is_in_loop = True
        try:
            while self._has_step():
                if self._watcher.begin_once():
                    yield from self._run_pass()
                else:  # the round has ended without asking this node for a gradient, so it has no pass
                    self._count_step()
        except GeneratorExit:  # by a `break`, or an exception of the script
            self._leave()
            raise
        except BaseException:
            self._close(is_complete=False)
            raise
        self._close(is_complete=True)
        if not replica.node.is_in_segment:
            self.finish_left_loop()

    def _warn_of_lost_step(self, optimizer: Optimizer) -> None:
        """Warn if the first loop begins at step 0 with an optimizer that has trained, as after a script's resume."""
        is_new_job = not (self._calls or self.job_step)
        if is_new_job and not self._has_warned and has_stepped(optimizer):
            self._warn(
                "`optimizer.steps` begins at step 0, although the optimizer has the state of earlier steps; to resume, "
                "write optimizer.steps(n, start=saved_step); to start over, pass start=0"
            )

    def _open(
        self, steps: int | None, seconds: float | None, scheduler: LRScheduler | None, optimizers: list[Optimizer]
    ) -> None:
        """Begin a loop: create its budget unless it has one, and find the schedulers."""
        step = self.job_step
        if self._calls > self._budget.call:
            start = step if steps is None else self._find_next_start()
            end = start + (1 if steps is None else steps)
            self._budget = Budget(self._calls, start, end, first=step, seconds=seconds)
            self._began = monotonic()
        if not self._has_found_schedulers:
            self._find_schedulers(scheduler, optimizers, step)
        self._skipped_passes.begin_loop()
        self._before_passes()

    def _before_passes(self) -> None:
        self._watcher.loads.before_loop()

    def _find_schedulers(self, named: LRScheduler | None, optimizers: list[Optimizer], step: int) -> None:
        may_jump = self._replica.has_own_pace or self._may_skip_steps
        self._schedulers = LoopSchedulers(named, optimizers, self.convert_step(step), may_jump=may_jump)
        self._has_found_schedulers = True
        if self._schedulers.has_unnamed and self._replica.works_on_request and not self._has_warned:
            self._warn(
                "with this method a node may have no iteration in a step, so its learning-rate scheduler may lag; if "
                "you step the scheduler in each iteration, pass it to the loop: optimizer.steps(n, scheduler=scheduler)"
            )

    def _warn(self, text: str) -> None:
        self._has_warned = True
        if self._world.speaks_for_job:
            warnings.warn(text, Notice, stacklevel=find_stack_level())

    def _has_step(self) -> bool:
        """Prepare the next step; return False once the job has spent the budget, and nothing is in flight."""
        if self._replica.is_running:
            return True
        self._update_schedulers()
        return self._has_budget()

    def _has_budget(self) -> bool:
        return self._has_asynchronous_step() if self._replica.is_asynchronous else self._has_round()

    def _has_round(self) -> bool:
        """Return whether the budget allows a further round of a synchronous method."""
        budget = self._budget
        round = self._replica.round
        if self._is_due(self._stop):
            budget.end = min(budget.end, round)
        if budget.seconds is None:
            return round < budget.end
        own_s = self._agree_on_spent_s()
        if round >= budget.end:
            # All nodes must end in one round: they compare clocks whenever about half of the time left has passed.
            spent_s = self._max_in_node(max(self._gather_clocks(own_s)))
            rounds_done = round - budget.first
            if spent_s < budget.seconds:
                rounds_left = rounds_done * (budget.seconds / spent_s - 1)  # at the pace so far
                budget.end = round + max(1, min(rounds_done, int(rounds_left / 2)))
        return round < budget.end

    def _gather_clocks(self, own_s: float) -> list[float]:
        """Return the seconds that each node has spent in the loop."""
        return [spent_s for (spent_s,) in self._driver.gather({self._world.rank: [own_s]})]

    def _is_stop_requested(self) -> bool:
        """Whether `decentral stop` has asked a job with an asynchronous method to end."""
        return False

    def _has_asynchronous_step(self) -> bool:
        """Return whether the budget allows a further step of an asynchronous method; if not, end the loop."""
        budget = self._budget
        self._is_skipping = self._is_skipping and self._agree_on_skip()
        if self._is_skipping:  # start no segment, since its messages and outer steps would move the model
            budget.first = max(budget.first, budget.end)
            self._watcher.drain()
            return False
        if self._total is None:
            self._total = self._coordination.count_job_steps(budget.call, budget.done)
        self._replica.start_segment()
        self._agree_on_total(self._total)
        if budget.seconds is None:
            has_budget_left = self.job_step < budget.end
        else:
            has_budget_left = self._agree_on_spent_s() < budget.seconds
        if self._is_due(self._stop):
            has_budget_left = False
        is_stopping = self._is_stop_requested()
        if has_budget_left and not is_stopping:
            return True
        total = self._total
        self._stop_counting()
        self._agree_on_total(total)
        if self._announce_end(Reason.STOPPED if is_stopping else Reason.SPENT) or self._replica.works_on_request:
            self._drain()  # always with a hub, whose other nodes cannot end while they await a job
        return False

    def _announce_end(self, own_reason: Reason) -> bool:
        """Tell the others that this rank ends the loop; return whether all ranks end the segment now."""
        self._end = self._coordination.open_loop_end(self._calls, self.job_step)
        reason = self._end.announce(own_reason)
        self._is_stopped = reason is Reason.STOPPED
        return reason is not Reason.LEFT

    def _agree_on_skip(self) -> bool:
        """Return whether the loop is done already. The first rank to ask decides, since saved steps may differ."""
        budget = self._budget
        is_done = budget.seconds is None and budget.first >= budget.end
        with suppress(StoreError):  # the store is gone
            is_done = self._coordination.decide(f"skips loop {budget.call}", is_done)
        return bool(self._max_in_node(int(is_done)))

    def _agree_on_spent_s(self) -> float:
        self._spent_s = self._max_in_node(monotonic() - self._began)
        return self._spent_s

    def _agree_on_total(self, total: JobStep) -> None:
        self._budget.done = int(self._max_in_node(total.steps))

    def _run_pass(self) -> Iterator[int]:
        """Yield once, to run the loop's body; then take the step if the body has not called `optimizer.step()`."""
        replica = self._replica
        answers_before = self._watcher.optimizer_steps
        round_before = replica.round
        step = self._update_schedulers(is_pass=True)
        with self._collectives.watch_pass() if self._collectives else nullcontext():
            yield step
        if self._watcher.optimizer_steps == answers_before:
            self._skipped_passes.take_step()
        else:
            self._skipped_passes.is_expected = False
            self._schedulers.see_pass()
        if replica.round > round_before:
            self._count_step()

    def _count_step(self) -> None:
        self._coordination.reporter.add_job_step()

    def _stop_counting(self) -> None:
        self._coordination.reporter.follow_steps(None)
        self._total = None

    def _update_schedulers(self, *, is_pass: bool = False) -> int:
        """Bring the schedulers to the job's step, and return the step. `is_pass` keeps the step within the budget."""
        step = self.job_step
        if is_pass and self._budget.seconds is None:  # others may have spent the budget since this step began
            step = min(step, self._budget.end - 1)
        self._schedulers.follow(self.convert_step(step))
        if self._replica.is_asynchronous and self._driver.health is not None:
            self._driver.health.reporter.report.job_step = step
        return step

    def _leave(self) -> None:
        """End a loop that the script has left before the job has spent the budget."""
        if self._total is None or self._replica.has_ended:
            self._close(is_complete=False)
            return
        planned_end = self._budget.end
        self._close(is_complete=False)
        self._budget.end = planned_end  # other ranks may still reach the planned end
        if self._announce_end(Reason.LEFT):
            self.finish_left_loop()

    def _close(self, *, is_complete: bool) -> None:
        """Record where the loop has ended; `is_complete` is False after a `break` or an error."""
        replica = self._replica
        budget = self._budget
        step = self.job_step
        if is_complete:
            self._update_schedulers()
        elif not replica.has_ended:
            replica.withdraw()
        if self._calls == budget.call and (budget.seconds is not None or not is_complete):
            budget.end = step
        self._stop_counting()
        self._finished_steps = step
        self._step_count = replica.step_count
        self._has_left_loop = not is_complete
        self._watcher.is_in_loop = False
