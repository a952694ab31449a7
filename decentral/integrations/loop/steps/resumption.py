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
        self._loaded_step: int | None = None  # until a loop has gone on from it
        self._has_record = True  # whether the loaded state says what its latest loop was
        self._has_skipped = False  # whether a finished loop was taken for the script's only one

    def state_dict(self) -> dict[str, Any]:
        """Return what a saved state needs for `see_load`."""
        return {_KEY: self.latest and self.latest._asdict()} if self._has_record else {}

    def see_load(self, step: int, saved: Mapping[str, Any]) -> None:
        """Note that the script has loaded a state of `decentral.state_dict`, which is at the job's step `step`."""
        self.forget_load()
        self._loaded_step = step
        self._has_record = _KEY in saved
        self.latest = LoopRecord(**saved[_KEY]) if saved.get(_KEY) else None

    def forget_load(self) -> None:
        """Note that a loop goes on from the loaded state."""
        self._loaded_step = None
        self._has_record = True
        self._has_skipped = False

    def find_first_step(self, call: Call, next_step: int, *, is_first: bool) -> int:
        """Return the job's step at which a call begins, even if the job has completed that step.

        Args:
            next_step: the step at which the script's earlier loops end.
            is_first: whether this process has neither begun a loop nor taken a step.

        Raises:
            ConfigError: the call may stand for steps that are completed, or for new ones.
        """
        step = self._loaded_step
        has_record = self._has_record
        has_skipped = self._has_skipped
        self.forget_load()
        if not call.steps or (step is None and not is_first):
            return next_step
        if call.epoch is not None:
            return self._find_start_of_epoch(call.steps, call.epoch, step)
        step = max(step or 0, call.start or 0)
        if step <= next_step and not has_skipped:  # as after a rollback
            return step
        if call.start == 0:
            return next_step
        may_infer = (has_record or call.start) and not has_skipped
        if may_infer and (first := self._infer_first_step(call, call.steps, next_step, step)) is not None:
            return first
        # Releases that wrote no record knew only scripts that repeat all their loops. And an error of a restarted rank
        # would stop the other nodes, which train rightly whatever this rank does.
        if self._world.returns or not (has_record or call.start):
            self._warn_of_skip(call.steps, next_step, step)
            return next_step
        self._loaded_step = step
        raise ConfigError(
            f"found optimizer.steps({call.steps}) after a checkpoint of step {step}, so it may stand for completed "
            f"steps or for new ones; with one loop per epoch, write optimizer.steps({call.steps}, epoch=epoch); for "
            f"{call.steps} further steps, optimizer.steps({step + call.steps}, start={step}); if the script repeats "
            "all its loops, pass start=0 to the first"
        )

    def _find_start_of_epoch(self, steps: int, epoch: int, loaded_step: int | None) -> int:
        saved = self.latest
        if loaded_step is None:
            return epoch * steps
        if saved is not None and saved.epoch is not None:  # whose epochs may have had other lengths
            if saved.epoch < epoch:
                return loaded_step
            if saved.epoch == epoch and saved.end - saved.start == steps:
                return saved.start
        return min(epoch * steps, loaded_step)

    def _infer_first_step(self, call: Call, steps: int, next_step: int, step: int) -> int | None:
        """Return the first step of a call without an epoch, at the checkpoint's `step`; None if that is unknown."""
        saved = self.latest
        if call.start is not None:
            saved = LoopRecord(next_step, next_step + steps, None, is_running=True)
        elif saved is None or saved.end - step == steps:  # a new loop, or the rest of the saved one
            return step
        if saved.start != next_step or step > next_step + steps:
            return None
        if step < next_step + steps:
            return next_step
        if not saved.is_running:  # saved after an epoch, perhaps
            return None
        self._loaded_step = step
        self._has_skipped = True
        return next_step

    def _warn_of_skip(self, steps: int, first: int, step: int) -> None:
        if step >= first + steps and (self._world.speaks_for_job or self._world.returns):
            warnings.warn(
                f"optimizer.steps({steps}) is skipped, since the checkpoint has completed {step} steps; with one loop "
                f"per epoch, write optimizer.steps({steps}, epoch=epoch)",
                Notice,
                stacklevel=find_stack_level(),
            )
