"""Keeps learning-rate schedulers at the job's step, in a loop of `optimizer.steps`.

A pass is one run of the loop's body on this node. A node may have more or fewer passes than the job has steps: with
asynchronous methods, or after it has rejoined. `LoopSchedulers` then corrects the schedulers before each pass.
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any, TypeVar

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from decentral.patches.schedulers import count_steps, find_schedulers, mark_as_stepped

T = TypeVar("T")


class SchedulerBackup:
    """A copy of a scheduler's state and of its optimizer's settings. A scheduler can go back only by loading one."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self._scheduler = scheduler
        self._count = count_steps(scheduler)
        groups = scheduler.optimizer.param_groups
        settings = [{key: value for key, value in group.items() if key != "params"} for group in groups]
        self._saved = self._copy((scheduler.state_dict(), settings))

    @property
    def is_outdated(self) -> bool:
        """Whether the scheduler has moved since the copy was made."""
        return count_steps(self._scheduler) != self._count

    def restore(self) -> None:
        """Give the scheduler and its optimizer what they had when the copy was made."""
        state, settings = self._copy(self._saved)
        self._scheduler.load_state_dict(state)
        for group, saved in zip(self._scheduler.optimizer.param_groups, settings, strict=True):
            group.update(saved)

    def _copy(self, state: T) -> T:
        """Return a copy of the scheduler's state, which may hold another scheduler, and so the optimizer."""
        optimizer = self._scheduler.optimizer
        return deepcopy(state, {id(optimizer): optimizer})


class FollowedScheduler:
    """Moves a scheduler to the job's step.

    Args:
        step: the job's step, for which the scheduler has set the present rates.
        trial_passes: 0 for a scheduler that the script has given to the loop. Any other scheduler is moved only after
            this many passes, and only as long as the script steps it once in each pass in which it steps the
            optimizer. A scheduler that is stepped once an epoch is therefore left alone.
        backup: of the scheduler as it is now. Without one, a scheduler that is ahead of the job stays there.
    """

    def __init__(self, scheduler: LRScheduler, step: int, trial_passes: int, backup: SchedulerBackup | None) -> None:
        self.scheduler = scheduler
        self._is_named = trial_passes == 0
        self._trial_passes = trial_passes
        self._is_followed = not isinstance(scheduler, ReduceLROnPlateau)  # which follows a metric
        self._backup = backup
        self._is_loaded = False
        self._count_before_pass = count_steps(scheduler)
        self._offset = self._count_before_pass - step

    def see_pass(self) -> None:
        """Note the end of a pass in which the loop has stepped the optimizer."""
        if self._is_followed and not self._is_named:
            self._is_followed = count_steps(self.scheduler) == self._count_before_pass + 1
            self._trial_passes = max(self._trial_passes - 1, 0)

    def follow(self, step: int) -> None:
        """Set the learning rates of the job's `step`."""
        if self._is_loaded:
            self._is_loaded = False
            self._backup = self._backup and SchedulerBackup(self.scheduler)
        if self._is_followed and not self._trial_passes:
            self._move_to(step + self._offset)
        self._count_before_pass = count_steps(self.scheduler)

    def _move_to(self, count: int) -> None:
        if self._backup is not None and count_steps(self.scheduler) > count:
            self._backup.restore()
        mark_as_stepped(self.scheduler.optimizer)
        for _ in range(count - count_steps(self.scheduler)):
            self.scheduler.step()
        if self._backup is not None and self._backup.is_outdated:
            self._backup = SchedulerBackup(self.scheduler)

    def state_dict(self) -> dict[str, Any]:
        return {
            "scheduler": self.scheduler.state_dict(),
            "offset": self._offset,
            "is_followed": self._is_followed,
            "trial_passes": self._trial_passes,
        }

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self.scheduler.load_state_dict(state_dict["scheduler"])
        self._offset = state_dict["offset"]
        self._is_followed = state_dict["is_followed"]
        self._trial_passes = state_dict["trial_passes"]
        self._is_loaded = True  # no backup yet: the optimizer may get the rates of this state later


class LoopSchedulers:
    """The schedulers of one loop of `optimizer.steps`.

    Args:
        named: the scheduler that the script has given to the loop; None to search for the optimizers' schedulers.
        step: the job's step at the beginning of the loop.
        may_jump: whether the job's step may repeat or jump from one pass of this node to the next.
    """

    def __init__(
        self, named: LRScheduler | None, optimizers: Sequence[Optimizer], step: int, *, may_jump: bool
    ) -> None:
        unnamed = find_schedulers(optimizers) if named is None and optimizers else []
        self.has_unnamed = bool(unnamed)
        if named is not None:
            self._followed = [FollowedScheduler(named, step, 0, SchedulerBackup(named))]
        elif may_jump:  # a slow node may have only one pass in a loop
            self._followed = [FollowedScheduler(found, step, 1, SchedulerBackup(found)) for found in unnamed]
        else:  # the first pass also steps a scheduler that is stepped `if step % period == 0`
            self._followed = [FollowedScheduler(found, step, 2, None) for found in unnamed]

    def see_pass(self) -> None:
        """Note the end of a pass in which the loop has stepped the optimizer."""
        for scheduler in self._followed:
            scheduler.see_pass()

    def follow(self, step: int) -> None:
        """Set the learning rates of the job's `step`."""
        for scheduler in self._followed:
            scheduler.follow(step)

    def list_states(self) -> list[dict[str, Any]]:
        """Return the schedulers' states, for a node that rejoins."""
        return [scheduler.state_dict() for scheduler in self._followed]

    def load_states(self, states: Sequence[Mapping[str, Any]]) -> None:
        """Load what `list_states` has returned at a neighbor."""
        for scheduler, state in zip(self._followed, states, strict=False):
            scheduler.load_state_dict(state)
