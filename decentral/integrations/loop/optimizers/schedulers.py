"""Keeps learning-rate schedulers at the job's step, in a loop of `optimizer.steps`.

A pass is one run of the loop's body on this node. A node may have more or fewer passes than the job has steps: with
asynchronous methods, or after it has come back. `LoopSchedulers` then corrects the schedulers before each pass.
"""

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any, TypeVar

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from decentral.patches.schedulers import count_steps, find_schedulers, mark_as_stepped

T = TypeVar("T")


class CatchingUpScheduler:
    """Steps a scheduler for the rounds in which the script has not stepped it; for methods with rounds.

    This begins after two passes, and only if the script has stepped the scheduler in every pass in which it stepped the
    optimizer. A scheduler that is stepped once an epoch is therefore left alone.

    Args:
        step: the job's step, for which the scheduler has set the present rates.
    """

    def __init__(self, scheduler: LRScheduler, step: int) -> None:
        self._scheduler = scheduler
        self._count = count_steps(scheduler)
        self._offset = self._count - step
        self._passes = 0
        self._is_stepped_in_each_pass = not isinstance(scheduler, ReduceLROnPlateau)

    def see_pass(self) -> None:
        """Note the end of a pass in which the loop has stepped the optimizer."""
        self._is_stepped_in_each_pass &= count_steps(self._scheduler) > self._count
        self._passes += 1

    def follow(self, step: int) -> None:
        """Step the scheduler up to the job's `step`, if the scheduler is behind."""
        if self._is_stepped_in_each_pass and self._passes >= 2:
            for _ in range(step + self._offset - count_steps(self._scheduler)):
                self._scheduler.step()
        self._count = count_steps(self._scheduler)


class FollowedScheduler:
    """Moves a scheduler forward or back to the job's step. To go back, it loads the last state that it has saved.

    Args:
        step: the job's step, for which the scheduler has set the present rates.
        is_followed: whether to move the scheduler. None to do so as long as the script steps the scheduler once in
            each pass; a scheduler that is stepped once an epoch is then left alone.
    """

    def __init__(self, scheduler: LRScheduler, step: int, is_followed: bool | None) -> None:
        self.scheduler = scheduler
        self._is_followed = is_followed
        self._is_certain = is_followed is not None
        if isinstance(scheduler, ReduceLROnPlateau):  # it follows a metric
            self._is_followed = False
            self._is_certain = True
        self._offset = self._count() - step
        self._remember()

    def _count(self) -> int:
        return count_steps(self.scheduler)

    def _copy(self, state: T) -> T:
        """Return a copy of the scheduler's state, which may hold another scheduler, and so the optimizer."""
        optimizer = self.scheduler.optimizer
        return deepcopy(state, {id(optimizer): optimizer})

    def _remember(self) -> None:
        """Save the scheduler's state and the optimizer's rates, to which `follow` can go back."""
        groups = [{key: value for key, value in group.items() if key != "params"} for group in self._groups]
        self._left_at = self._count()
        self._saved = self._copy((self.scheduler.state_dict(), groups))
        self._is_loaded = False

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return self.scheduler.optimizer.param_groups

    def see_pass(self) -> None:
        """Note the end of a pass, and check whether the script has stepped the scheduler once in that pass."""
        if not self._is_certain and self._is_followed is not False:
            self._is_followed = self._count() == self._left_at + 1

    def follow(self, step: int) -> None:
        """Set the learning rates of the job's `step`."""
        if self._is_loaded:
            self._remember()
        if not self._is_followed:
            return
        if self._count() > step + self._offset:
            state, groups = self._copy(self._saved)
            self.scheduler.load_state_dict(state)
            for group, settings in zip(self._groups, groups, strict=True):
                group.update(settings)
        mark_as_stepped(self.scheduler.optimizer)
        for _ in range(step + self._offset - self._count()):
            self.scheduler.step()
        if self._count() != self._left_at:
            self._remember()

    def state_dict(self) -> dict[str, Any]:
        return {"scheduler": self.scheduler.state_dict(), "offset": self._offset, "is_followed": self._is_followed}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self.scheduler.load_state_dict(state_dict["scheduler"])
        self._offset = state_dict["offset"]
        self._is_followed = state_dict["is_followed"]
        self._is_loaded = True  # not remembered yet: the optimizer may get the rates of this state later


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
        self._followed = [] if named is None else [FollowedScheduler(named, step, True)]
        self._catching_up: list[CatchingUpScheduler] = []
        if may_jump:
            self._followed += [FollowedScheduler(scheduler, step, None) for scheduler in unnamed]
        else:
            self._catching_up = [CatchingUpScheduler(scheduler, step) for scheduler in unnamed]

    def see_pass(self) -> None:
        """Note the end of a pass in which the loop has stepped the optimizer."""
        for scheduler in self._list_all():
            scheduler.see_pass()

    def follow(self, step: int) -> None:
        """Set the learning rates of the job's `step`."""
        for scheduler in self._list_all():
            scheduler.follow(step)

    def _list_all(self) -> list[FollowedScheduler | CatchingUpScheduler]:
        return [*self._followed, *self._catching_up]

    def list_states(self) -> list[dict[str, Any]]:
        """Return the schedulers' states, for a node that comes back."""
        return [scheduler.state_dict() for scheduler in self._followed]

    def load_states(self, states: Sequence[Mapping[str, Any]]) -> None:
        """Load what `list_states` has returned at a neighbor."""
        for scheduler, state in zip(self._followed, states, strict=False):
            scheduler.load_state_dict(state)
