"""`optimizer.steps`: a loop that has a pass for each gradient that this node owes, until the job's budget is spent.

The calls of a script follow each other on the job's steps: two of `steps(100)` are steps 0 to 99 and 100 to 199. What
is done already, after a load or a return, is skipped, so a script can always run from its top.

The ranks of a node must have the same passes. So they go by the largest of their clocks and counts.
"""

import logging
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict
from functools import partial
from math import isfinite, isnan
from numbers import Integral, Real
from time import monotonic
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from decentral.errors import ConfigError, ExcludedNodeError, LostMeetingError, Notice, find_stack_level
from decentral.integrations.loop.optimizers.schedulers import LoopSchedulers
from decentral.integrations.loop.state.newest_state import NewestState
from decentral.integrations.loop.steps.budget import Budget
from decentral.integrations.loop.steps.loop_end import LoopEnd
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.integrations.loop.steps.skipped_passes import SkippedPasses
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event
from decentral.runtime.launch.world import World
from decentral.runtime.node import NO_END
from decentral.runtime.step_total import StepTotal


class StepLoop:
    """The loops of one wrapped optimizer.

    Args:
        run_index: number of its model in the job.
        list_rounds: returns the rounds of all wrapped optimizers of this rank, by that number.
        take_last_model: loads it into a node that has come too late for the run, and returns whether it has.

    Attributes:
        is_over: whether the job has ended all loops without this node, which has its last model.
    """

    def __init__(
        self,
        world: World,
        driver: RankDriver,
        rounds: RoundProgress,
        run_index: int,
        list_rounds: Callable[[], Mapping[int, RoundProgress]],
        newest_state: NewestState,
        take_last_model: Callable[[], bool],
    ) -> None:
        self.newest_state = newest_state
        self._take_last_model = take_last_model
        self.is_over = False
        self._skipped_passes = SkippedPasses(world, rounds, list_rounds)
        self._world = world
        self._driver = driver
        self._rounds = rounds
        self._run_index = run_index
        self._budget = Budget()
        self._calls = 0
        self._began = monotonic()
        self._step_count = 0  # the rounds' at the end of the last call
        self._finished_steps = 0  # the job's at that time, for an asynchronous method
        self._total: StepTotal | None = None
        self._schedulers = LoopSchedulers(None, [], 0, may_jump=False)
        self._has_left_loop = False  # the last one, before its end
        self._kept: dict[str, Any] = {}  # shared state, while the script catches up with the job
        self._end: LoopEnd | None = None  # of the last loop, until the ranks have agreed on its step
        self._has_warned = False
        self._is_skipping = not world.returns  # until the first loop that is not done already
        self._max_in_node = partial(world.ranks.max, "optimizer.steps")
        self._spent_s = 0.0  # of the latest call, as the node's ranks have last agreed
        rounds.shared["steps"] = self

    @property
    def job_step(self) -> int:
        """The job's number of steps: the round, or the steps of the mean node of an asynchronous method."""
        if not self._rounds.is_asynchronous:
            return self._rounds.round
        if not self._rounds.is_in_loop:
            return self._finished_steps + self._rounds.step_count - self._step_count
        done = self._budget.done if self._total is None or self._world.ranks.size > 1 else self._total.steps
        step = self._budget.first + done
        return step if self._budget.seconds is not None else min(step, max(self._budget.end, self._budget.first))

    @job_step.setter
    def job_step(self, step: int) -> None:
        self._finished_steps = step - (self._rounds.step_count - self._step_count)

    def skip_to(self, step: int) -> None:
        """Let the job begin at a step, also without a loaded state; the calls before it are skipped silently."""
        self._has_warned = True
        if self._world.returns or step == self.job_step:
            return
        self.newest_state.announce_load()
        if self._rounds.is_asynchronous:
            self.job_step = step
        else:
            self._rounds.round = step
            self._rounds.restart()

    def agree_on_start(self, scheduler: LRScheduler | None, optimizers: list[Optimizer]) -> None:
        """Take the newest state that any node has loaded; all ranks call it before their first loop."""
        self.job_step = self.newest_state.agree(self.job_step, scheduler, optimizers)

    @property
    def progress(self) -> float:
        """The spent part of the latest call's budget, from 0 to 1."""
        budget = self._budget
        if budget.seconds is not None:
            spent_s = self._spent_s if self._world.ranks.size > 1 else monotonic() - self._began
            return min(spent_s / budget.seconds, 1.0)
        return min((self.job_step - budget.start) / max(budget.end - budget.start, 1), 1.0)

    @property
    def is_behind(self) -> bool:
        """Whether the job has passed the place where this script is, so that the others do not wait for it there."""
        return self._driver.leave_together() or self._rounds.has_just_returned or self._calls < self._budget.call

    def check_outside(self, action: str) -> None:
        """Raise ConfigError within a loop whose passes differ from rank to rank."""
        if self._rounds.is_in_loop and self._rounds.has_own_pace:
            raise ConfigError(
                f"found {action} within `optimizer.steps`, whose passes differ from rank to rank with this method; "
                "call it between two loops, such as one for each epoch; after a `break`, delete a variable that holds "
                "the loop, such as a progress bar"
            )

    def finish_left_loop(self, *, moves_schedulers: bool = True) -> None:
        """If a rank has left the last loop early, wait for all ranks, and bring them to the same step of the job."""
        if self._end is None:
            return
        self._rounds.drain()
        step = int(self._max_in_node(self._end.read_common_step()))
        self._end = None
        self._budget.end = step if self._budget.seconds is not None else min(step, self._budget.end)
        self._finished_steps = step
        self._step_count = self._rounds.step_count  # the round of the pass that was left is no step of the job
        if moves_schedulers:
            self._follow()

    def follow_others(self) -> None:
        """Bring the schedulers of a loop that this rank has left to the step in which it joins the others."""
        if self._has_left_loop:
            self._follow()

    def check_arguments(self, steps: object, seconds: object, scheduler: object) -> None:
        """Raise ConfigError unless the arguments of `steps` are one budget, and a scheduler or None."""
        is_count = isinstance(steps, Integral) and int(steps) >= 0 and seconds is None
        is_time = steps is None and isinstance(seconds, Real) and isfinite(seconds) and float(seconds) > 0
        if not (is_count or is_time):
            raise ConfigError(
                f"found optimizer.steps({steps!r}, seconds={seconds!r}); required: either a whole number of steps or "
                "a positive number of seconds"
            )
        if scheduler is not None and not isinstance(scheduler, LRScheduler):
            raise ConfigError(f"found a {type(scheduler).__name__} as `scheduler`; required: a torch LRScheduler")

    def iterate(
        self, steps: int | None, seconds: float | None, scheduler: LRScheduler | None, optimizers: list[Optimizer]
    ) -> Iterator[int]:
        """Yield the job's step whenever this node owes a gradient; see `GossipOptimizer.steps`."""
        rounds = self._rounds
        if self.is_over:
            return
        rounds.check_can_begin()
        if rounds.is_in_loop:
            raise ConfigError("found a loop of `optimizer.steps` within another one; end the first before")
        with suppress(ExcludedNodeError):  # the node comes back before its first step
            self.finish_left_loop()
        self.agree_on_start(scheduler, optimizers)
        self._calls += 1
        if self._calls < self._budget.call:
            return
        self._open(steps, seconds, scheduler, optimizers)
        rounds.is_in_loop = True
        try:
            while self._has_step():
                if rounds.begin_once():
                    yield from self._pass()
                else:
                    self._count_step()
        except GeneratorExit:  # by a `break`, or an exception of the script
            self._leave()
            raise
        except BaseException:
            self._close(is_complete=False)
            raise
        self._close(is_complete=True)
        if not rounds.node.is_in_segment:
            self.finish_left_loop()

    def _open(
        self, steps: int | None, seconds: float | None, scheduler: LRScheduler | None, optimizers: list[Optimizer]
    ) -> None:
        rounds = self._rounds
        step = self.job_step
        if self._calls > self._budget.call:
            start = self._budget.end + rounds.step_count - self._step_count if steps is not None else step
            self._budget = Budget(self._calls, start, start + (1 if steps is None else steps), step, seconds)
            self._began = monotonic()
            if steps and step >= self._budget.end and not self._has_warned and not rounds.has_just_returned:
                self._warn(
                    f"optimizer.steps({steps}) stands for steps {start} to {start + steps - 1}, and the loaded state "
                    f"has {step} done, so it is skipped; a resumed script must begin with its first epoch again"
                )
        self._find_schedulers(scheduler, optimizers, step)
        self._skipped_passes.begin_loop()
        began = self._began
        for name, state in self._kept.items():  # such as a scheduler that the script has stepped meanwhile
            rounds.shared[name].load_state_dict(state)
        self._kept = {}
        self._began = began
        if not self._driver.leave_together():
            rounds.observer.before_loop()

    def _find_schedulers(self, named: LRScheduler | None, optimizers: list[Optimizer], step: int) -> None:
        may_jump = self._rounds.has_own_pace or self._world.transport.survive
        self._schedulers = LoopSchedulers(named, optimizers, step, may_jump=may_jump)
        if self._schedulers.has_unnamed and self._rounds.works_on_request and not self._has_warned:
            self._warn(
                "with this method a node may have no pass in a step, so its scheduler may lag; if that is stepped "
                "in each pass, give it to the loop: optimizer.steps(n, scheduler=scheduler)"
            )

    def _warn(self, text: str) -> None:
        self._has_warned = True
        if self._world.speaks_for_job:
            warnings.warn(text, Notice, stacklevel=find_stack_level())

    def _has_step(self) -> bool:
        """Prepare the next step; return False once the job has spent the budget, and nothing is in flight."""
        rounds = self._rounds
        while not rounds.is_running:
            self._follow()
            is_timed = self._budget.seconds is not None and not rounds.is_asynchronous
            rounds.admit_until(self._budget.end if is_timed else NO_END)
            try:
                has_returned = rounds.prepare()
            except ExcludedNodeError:
                self.is_over = self._take_last_model()
                if not self.is_over:
                    raise
                return False
            if has_returned:
                if self._calls < self._budget.call:
                    self._keep_shared_state()
                    return False
                self._follow()
            try:
                return self._has_own_step() if rounds.is_asynchronous else self._has_round()
            except ExcludedNodeError:  # the node comes back in `prepare`
                self._budget.end += is_timed
        return True

    def _keep_shared_state(self) -> None:
        shared = self._rounds.shared
        self._kept = {name: deepcopy(holder.state_dict()) for name, holder in shared.items()}

    def _has_round(self) -> bool:
        budget = self._budget
        round = self._rounds.round
        if budget.seconds is None:
            return round < budget.end
        rows = [[self._agree_on_spent_s()]]
        if round >= budget.end:
            # All nodes must end in one round: they compare clocks whenever about half of the time left has passed.
            # After a LostMeetingError, each node ends by its own clock.
            with self._world.ranks.fail_together("optimizer.steps", ExcludedNodeError), suppress(LostMeetingError):
                rows = self._driver.gather({self._world.rank: rows[0]})
            spent_s = self._max_in_node(max(row[0] for row in rows if not isnan(row[0])))
            made = round - budget.first
            if spent_s < budget.seconds:
                budget.end = round + max(1, min(made, int(made * (budget.seconds / spent_s - 1) / 2)))
        return round < budget.end

    def _has_own_step(self) -> bool:
        budget = self._budget
        self._is_skipping = self._is_skipping and self._agree_on_skip()
        if self._is_skipping:  # without a segment, in which messages and outer steps would move the model
            budget.first = max(budget.first, budget.end)
            self._rounds.drain()
            return False
        if self._total is None:
            membership = self._driver.membership
            find_cohort = None if membership is None else membership.find_cohort
            self._total = StepTotal(self._world, self._run_index, str(budget.call), budget.done, find_cohort)
        self._rounds.start_segment()
        self._agree_on_total(self._total)
        if self.job_step < budget.end if budget.seconds is None else self._agree_on_spent_s() < budget.seconds:
            return True
        total = self._total
        self._total = None
        total.close(self._world.transport.patience_s)
        self._agree_on_total(total)
        if self._announce_end(self.job_step, has_spent_budget=True) or self._rounds.works_on_request:
            self._rounds.drain()  # a hub always does: its other nodes cannot end while they await a job
        return False

    def _announce_end(self, step: int, *, has_spent_budget: bool) -> bool:
        """Tell the others of this rank's end of the loop; return whether all ranks end the segment now."""
        self._end = LoopEnd(self._world, self._run_index, self._calls, step)
        return self._end.announce(has_spent_budget=has_spent_budget)

    def _agree_on_skip(self) -> bool:
        """Return whether the loop is done already. The first rank to ask decides, since saved steps may differ."""
        budget = self._budget
        is_done = budget.seconds is None and budget.first >= budget.end
        with suppress(RuntimeError):
            store = self._world.run_store(self._run_index, "skipped loops")
            is_done = store.compare_set(str(budget.call), "", str(is_done)) == b"True"
        return bool(self._max_in_node(int(is_done)))

    def _agree_on_spent_s(self) -> float:
        self._spent_s = self._max_in_node(monotonic() - self._began)
        return self._spent_s

    def _agree_on_total(self, total: StepTotal) -> None:
        self._budget.done = int(self._max_in_node(total.steps))

    def _pass(self) -> Iterator[int]:
        rounds = self._rounds
        answered = rounds.answer_total
        round = rounds.round
        yield self._follow(is_pass=True)
        if rounds.answer_total == answered:
            self._skipped_passes.take_step()
        else:
            self._schedulers.see_pass()
        if rounds.round > round:
            self._count_step()

    def _count_step(self) -> None:
        if self._total is not None:
            self._total.add_step()

    def _follow(self, *, is_pass: bool = False) -> int:
        """Bring the schedulers to the job's step, and return that."""
        step = self.job_step
        if is_pass and self._budget.seconds is None:  # other nodes may have spent the rest since the step began
            step = min(step, self._budget.end - 1)
        self._schedulers.follow(step)
        if self._rounds.is_asynchronous and self._driver.health is not None:
            self._driver.health.reporter.report.job_step = step
        return step

    def _leave(self) -> None:
        """End a loop that the script has left before the job has spent the budget."""
        if self._total is None or self._rounds.has_failed:
            self._close(is_complete=False)
            return
        planned_end = self._budget.end
        self._close(is_complete=False)
        self._budget.end = planned_end  # other ranks may reach it
        if self._announce_end(self.job_step, has_spent_budget=False):
            with suppress(ExcludedNodeError):  # the node comes back before its next step
                self.finish_left_loop()

    def _close(self, *, is_complete: bool) -> None:
        rounds = self._rounds
        budget = self._budget
        step = self.job_step
        if self._total is not None:
            self._total.close(self._world.transport.patience_s)
        if is_complete:
            self._follow()
        elif not rounds.has_failed:
            rounds.withdraw()
        if self._calls == budget.call and (budget.seconds is not None or not is_complete):
            budget.end = step
        self._total = None
        self._finished_steps = step
        self._step_count = rounds.step_count
        self._has_left_loop = not is_complete
        rounds.is_in_loop = False
        rounds.admit_until(NO_END)

    def state_dict(self) -> dict[str, Any]:
        """Return where the job is, for a node that comes back."""
        done = self._budget.done if self._total is None else self._total.steps
        return {
            "budget": asdict(self._budget) | {"done": done},
            "spent_s": monotonic() - self._began,
            "schedulers": self._schedulers.list_states(),
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Go on from where a neighbor is, unless that is still in an earlier loop."""
        budget = Budget(**state_dict["budget"])
        if self._calls == 0 and self._world.returns and budget.call == 0:
            line = f"node {self._world.rank} comes back in a loop that counts its own steps"
            line += ", and will outlast the others; write `for step in optimizer.steps(n)`"
            log_event(logging.WARNING, "own_step_count", line, node=self._world.rank)
        if budget.call < self._calls:
            return
        self._budget = budget
        self._began = monotonic() - state_dict["spent_s"]
        self._end = None
        is_timed = budget.seconds is not None and not self._rounds.is_asynchronous
        self._rounds.admit_until(budget.end if is_timed else NO_END)
        if self._total is not None:
            self._total.close(0.0)
            self._total = None
        self._schedulers.load_states(state_dict["schedulers"])
