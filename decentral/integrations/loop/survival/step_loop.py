"""`optimizer.steps` under `survive`: before each step, an evicted node rejoins the job, and takes up its loop.

Such a node takes a neighbor's budget. If the job is in a later loop, the script's loops are empty until it is there.
"""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict
from math import isnan
from time import monotonic
from typing import Any

from torch.optim import Optimizer

from decentral.errors import ExcludedNodeError, LostBarrierError
from decentral.integrations.loop.steps.budget import Budget
from decentral.integrations.loop.steps.step_loop import StepLoop
from decentral.integrations.loop.survival.newest_state import SurvivingNewestState
from decentral.integrations.loop.watch.watcher import Watcher
from decentral.runtime.events import log_event
from decentral.runtime.launch.world import World
from decentral.runtime.node import NO_END
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.node import SurvivingNode


class SurvivingLoop(StepLoop):
    """A `StepLoop` whose node may be evicted and rejoin. Methods without a docstring have one in `StepLoop`.

    Args:
        take_last_model: loads the job's last model if this node has rejoined too late; returns whether it did. The
            loop then `is_over`.
    """

    newest_state: SurvivingNewestState
    _driver: SurvivingDriver
    _may_skip_steps = True

    def __init__(
        self,
        world: World,
        watcher: Watcher,
        list_watchers: Callable[[], Mapping[int, Watcher]],
        newest_state: SurvivingNewestState,
        take_last_model: Callable[[], bool],
    ) -> None:
        super().__init__(world, watcher, list_watchers, newest_state)
        assert isinstance(self._replica.node, SurvivingNode)
        self._node = self._replica.node
        self._take_last_model = take_last_model
        self._is_skipping = not world.returns
        self._job_stop = self._driver.membership.agreement  # for `decentral stop`, with a synchronous method
        self._job_stop.patience_s = 2 * world.transport.patience_s
        self._kept: dict[str, Any] = {}  # copies of the shared states, while the script catches up with the job
        self._replica.shared["steps"] = self  # a node that rejoins gets a neighbor's `state_dict` of this class

    @property
    def is_behind(self) -> bool:
        """Whether the job is further along in the script than this node, so that no node waits for it here.

        All ranks of the node must read this together: if one of them is evicted, the others leave too.
        """
        return self._driver.leave_together() or self._watcher.has_just_returned or self._calls < self._budget.call

    def skip_to(self, step: int) -> None:
        super().skip_to(self.job_step if self._world.returns else step)

    def _warn_of_lost_step(self, optimizer: Optimizer) -> None:
        if not self._world.returns:
            super()._warn_of_lost_step(optimizer)

    def _finish_last_loop(self) -> None:
        with suppress(ExcludedNodeError):  # the node rejoins before its first step
            super()._finish_last_loop()

    def _before_passes(self) -> None:
        began = self._began  # the kept states include this loop's own, whose load would set the clock back
        for name, state in self._kept.items():  # such as a scheduler that the script has stepped meanwhile
            self._replica.shared[name].load_state_dict(state)
        self._kept = {}
        self._began = began
        if not self._driver.leave_together():
            super()._before_passes()

    def _has_step(self) -> bool:
        while not self._replica.is_running:
            self._update_schedulers()
            is_timed = self._is_timed()
            if not self._join_job():
                return False
            try:
                return self._has_budget()
            except ExcludedNodeError:  # the node rejoins in `_join_job`
                if is_timed:
                    self._budget.end += 1  # `admit_until` lets the node rejoin only for a round before the end
        return True

    def _is_timed(self) -> bool:
        """Whether the loop's last round depends on the clock, so that the end of its budget moves."""
        return self._budget.seconds is not None and not self._replica.is_asynchronous

    def _limit_returns(self) -> None:
        """Let no node rejoin for a round after the next comparison of clocks, which may end a timed loop."""
        self._node.admit_until(self._budget.end if self._is_timed() else NO_END)

    def _join_job(self) -> bool:
        """Take the lead or rejoin if this node is evicted; return False if this loop is over for the node."""
        if self.newest_state.is_newer_than_job():
            if self._budget.seconds is None and self.job_step >= self._budget.end:
                return False
            self.newest_state.take_lead()
            self._is_skipping = False
        self._limit_returns()
        try:
            has_returned = self._watcher.prepare()
        except ExcludedNodeError:
            self.is_over = self._take_last_model()
            if not self.is_over:
                raise
            return False
        if not has_returned:
            return True
        if self._calls < self._budget.call:  # `_before_passes` restores the states when the script has caught up
            self._kept = {name: deepcopy(holder.state_dict()) for name, holder in self._replica.shared.items()}
            return False
        self._update_schedulers()
        return True

    def _has_round(self) -> bool:
        if self._driver.is_stop_requested and self._world.ranks.is_first:
            self._job_stop.request(self._replica.round)
        self._is_stopped = self._is_due(self._job_stop)
        return not self._is_stopped and super()._has_round()

    def _is_stop_requested(self) -> bool:
        return bool(self._max_in_node(self._driver.is_stop_requested))

    def _gather_clocks(self, own_s: float) -> list[float]:
        clocks = [own_s]  # after a LostBarrierError, each node ends by its own clock
        with self._world.ranks.fail_together("optimizer.steps", ExcludedNodeError), suppress(LostBarrierError):
            clocks = super()._gather_clocks(own_s)
        return [spent_s for spent_s in clocks if not isnan(spent_s)]

    def _leave(self) -> None:
        with suppress(ExcludedNodeError):  # the node rejoins before its next step
            super()._leave()

    def _close(self, *, is_complete: bool) -> None:
        super()._close(is_complete=is_complete)
        self._node.admit_until(NO_END)

    def state_dict(self) -> dict[str, Any]:
        """Return the budget, the time spent and the schedulers' states, for a node that rejoins."""
        done = self._budget.done if self._total is None else self._total.steps
        return {
            "budget": asdict(self._budget) | {"done": done},
            "step": self.job_step,
            "is_skipping": self._is_skipping,
            "spent_s": monotonic() - self._began,
            "schedulers": self._schedulers.list_states(),
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Go on from a neighbor's `state_dict`, unless the neighbor is still in an earlier loop."""
        budget = Budget(**state_dict["budget"])
        if self._calls == 0 and self._world.returns and budget.call == 0:
            line = f"node {self._world.rank} rejoins in a loop that counts its own steps"
            line += ", so it will run longer than the others; write `for step in optimizer.steps(n)`"
            log_event(logging.WARNING, "own_step_count", line, node=self._world.rank)
        if budget.call < self._calls:
            self._check_not_ahead(state_dict["step"])
            if self._replica.is_asynchronous:  # or it would take the end of the others' loop for the end of its own
                self._driver.leave("its script is in a later loop than its neighbor's")
            return
        self._budget = budget
        self._is_skipping = state_dict["is_skipping"]  # or this node would start a segment in a loop that others skip
        self._began = monotonic() - state_dict["spent_s"]
        self._end = None
        self._limit_returns()
        self._stop_counting()
        self._schedulers.load_states(state_dict["schedulers"])

    def _check_not_ahead(self, step: int) -> None:
        """Raise ExcludedNodeError if this node has run ahead in a minority, into a loop that begins after `step`."""
        if step + self._world.size < self._budget.start:
            line = f"its script is past step {self._budget.start}, but the job is at step {step}"
            self._driver.leave(line)
            raise ExcludedNodeError(f"node {self._world.rank} cannot rejoin: {line}; restart it")
