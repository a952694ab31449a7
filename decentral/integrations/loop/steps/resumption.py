"""Finds the step at which a script's next loop of `optimizer.steps` begins, after the script has loaded a checkpoint.

A script with one loop per epoch may resume at its saved epoch, or run from epoch 0 again. Both call `steps(50)` at step
250, but the first needs steps 250 to 299, and the second none. Nothing tells them apart, so such a script must name its
epoch. A saved state records its latest loop, which settles the other cases.
"""

import warnings
from collections.abc import Mapping
from typing import Any, NamedTuple

from decentral.errors import ConfigError, Notice, find_stack_level
from decentral.runtime.launch.world import World

_KEY = "loop"  # of a saved state; releases up to 0.5 did not write it


class Call(NamedTuple):
    """The arguments of `optimizer.steps` that say which of the job's steps it stands for."""

    steps: int | None
    seconds: float | None
    start: int | None
    epoch: int | None


class LoopRecord(NamedTuple):
    """A call of `optimizer.steps`, with the job's steps from `start` to `end` for which it stands."""

    start: int
    end: int
    epoch: int | None
    is_running: bool


class Resumption:
    """Follows the loads of one wrapped optimizer.

    Attributes:
        latest: the latest loop of a number of steps, in this process or in the loaded state; None if there was none.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self.latest: LoopRecord | None = None
        self._has_loaded = False  # until a loop has gone on from the loaded state
        self._has_record = True  # whether the loaded state says what its latest loop was
        self._has_skipped = False  # whether a finished loop was taken for the script's only one

    def state_dict(self) -> dict[str, Any]:
        """Return what a saved state needs for `see_load`."""
        return {_KEY: self.latest and self.latest._asdict()} if self._has_record else {}

    def see_load(self, saved: Mapping[str, Any]) -> None:
        """Note that the script has loaded a state of `decentral.state_dict`."""
        self.forget_load()
        self._has_loaded = True
        self._has_record = _KEY in saved
        self.latest = LoopRecord(**saved[_KEY]) if saved.get(_KEY) else None

    def forget_load(self) -> None:
        """Note that a loop goes on from the loaded state."""
        self._has_loaded = False
        self._has_record = True
        self._has_skipped = False

    def find_first_step(self, call: Call, job_step: int, next_step: int, *, is_first: bool) -> int:
        """Return the job's step at which a call begins, even if the job has completed that step.

        Args:
            next_step: the step at which the script's earlier loops end.
            is_first: whether this process has neither begun a loop nor taken a step.

        Raises:
            ConfigError: the call may stand for steps that are completed, or for new ones.
        """
        steps = call.steps or 0
        step = max(job_step, call.start or 0)
        first: int | None = next_step
        may_resume = steps > 0 and (self._has_loaded or is_first)
        is_inferred = may_resume and call.epoch is None and bool(self._has_loaded or call.start)
        if may_resume and call.epoch is not None:
            first = self._find_start_of_epoch(steps, call.epoch, job_step)
        elif is_inferred:
            first = self._infer_first_step(call, steps, next_step, step)
        if first is None:
            raise ConfigError(
                f"found optimizer.steps({steps}) after a checkpoint of step {step}, so it may stand for completed "
                f"steps or for new ones; with one loop per epoch, write optimizer.steps({steps}, epoch=epoch); for "
                f"{steps} further steps, optimizer.steps({step + steps}, start={step}); if the script repeats all its "
                "loops, pass start=0 to the first"
            )
        # A loop that is just finished was taken for the script's only one. A further loop would disprove that.
        is_unsure = is_inferred and call.start != 0 and first + steps == step
        self.forget_load()
        self._has_loaded = self._has_skipped = is_unsure and not self._world.returns
        return first

    def _find_start_of_epoch(self, steps: int, epoch: int, job_step: int) -> int:
        saved = self.latest
        if not self._has_loaded:
            return epoch * steps
        if saved is not None and saved.epoch is not None:  # whose epochs may have had other lengths
            if saved.epoch < epoch:
                return job_step
            if saved.epoch == epoch and saved.end - saved.start == steps:
                return saved.start
        return min(epoch * steps, job_step)

    def _infer_first_step(self, call: Call, steps: int, next_step: int, step: int) -> int | None:
        """Return the first step of a call without an epoch, at the checkpoint's `step`; None if that is unknown."""
        if self._has_skipped:
            return None
        if step <= next_step:  # as after a rollback
            return step
        if call.start == 0:
            return next_step
        saved = self.latest
        if call.start:
            saved = LoopRecord(next_step, next_step + steps, None, is_running=True)
        elif not self._has_record:  # only a loop that has steps left is safely taken for the script's first one
            saved = LoopRecord(next_step, next_step + steps, None, is_running=False)
        elif saved is None or saved.end - step == steps:  # a new loop, or the saved one's rest
            return step
        # A state from after the end of a loop may be that of an epoch, which a further one is to follow.
        if saved is not None and saved.start == next_step and step < next_step + steps + saved.is_running:
            return next_step
        if not self._world.returns:
            return None
        # An error of a restarted rank would stop the other nodes, which train rightly whatever this rank does.
        if step >= next_step + steps:
            warnings.warn(
                f"optimizer.steps({steps}) is skipped, since the checkpoint has completed {step} steps; with one loop "
                f"per epoch, write optimizer.steps({steps}, epoch=epoch)",
                Notice,
                stacklevel=find_stack_level(),
            )
        return next_step
