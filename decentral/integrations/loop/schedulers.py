"""Keeps learning-rate schedulers at the job's step, where a node takes more or fewer steps than that."""

import gc
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau


def find_schedulers(optimizers: Sequence[Optimizer]) -> list[LRScheduler]:
    """Return the schedulers of any of these optimizers that are not part of another one, by name of their class."""
    if "initial_lr" not in optimizers[0].param_groups[0]:
        return []
    # An optimizer has no reference to its schedulers, but each refers to its class. A list of all objects would also
    # hold the tuples that other threads are building, which makes CPython raise SystemError there.
    schedulers = [
        candidate
        for candidate in gc.get_referrers(*_list_subclasses(LRScheduler))
        if issubclass(type(candidate), LRScheduler) and getattr(candidate, "optimizer", None) in optimizers
    ]
    parts = [part for scheduler in schedulers for part in getattr(scheduler, "_schedulers", ())]
    return sorted((each for each in schedulers if each not in parts), key=lambda each: type(each).__name__)


def _list_subclasses(base: type) -> list[type]:
    """Return a class and all that derive from it."""
    children: list[type] = base.__subclasses__()
    return [base, *(each for child in children for each in _list_subclasses(child))]


class FollowedScheduler:
    """A scheduler that is stepped on, or set back, until it is at the job's step.

    Args:
        step: the job's, for which the scheduler has set the present rates.
        is_followed: None to follow it as long as the loop steps it in each pass; one per epoch is left alone.
    """

    def __init__(self, scheduler: LRScheduler, step: int, is_followed: bool | None) -> None:
        self.scheduler, self._is_followed = scheduler, is_followed
        self._is_certain = is_followed is not None
        if isinstance(scheduler, ReduceLROnPlateau):  # it follows a metric
            self._is_followed, self._is_certain = False, True
        self._offset = self._count() - step
        self._remember()

    def _count(self) -> int:
        scheduler: Any = self.scheduler
        while not hasattr(scheduler, "last_epoch"):  # a ChainedScheduler
            scheduler = scheduler._schedulers[0]
        return int(scheduler.last_epoch)

    def _remember(self) -> None:
        groups = [{key: value for key, value in group.items() if key != "params"} for group in self._groups]
        self._left_at, self._saved = self._count(), deepcopy((self.scheduler.state_dict(), groups))
        self._is_loaded = False

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return self.scheduler.optimizer.param_groups

    def see_pass(self) -> None:
        """Note the end of a pass of the loop."""
        if not self._is_certain and self._is_followed is not False:
            self._is_followed = self._count() == self._left_at + 1

    def follow(self, step: int) -> None:
        """Set the rates of a step of the job."""
        if self._is_loaded:
            self._remember()
        if not self._is_followed:
            return
        if self._count() > step + self._offset:
            state, groups = deepcopy(self._saved)
            self.scheduler.load_state_dict(state)
            for group, settings in zip(self._groups, groups, strict=True):
                group.update(settings)
        self.scheduler.optimizer._opt_called = True  # type: ignore[attr-defined]  # or torch warns at an idle node
        for _ in range(step + self._offset - self._count()):
            self.scheduler.step()
        if self._count() != self._left_at:
            self._remember()

    def state_dict(self) -> dict[str, Any]:
        return {"scheduler": self.scheduler.state_dict(), "offset": self._offset, "is_followed": self._is_followed}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        self.scheduler.load_state_dict(state_dict["scheduler"])
        self._offset, self._is_followed = state_dict["offset"], state_dict["is_followed"]
        self._is_loaded = True  # not remembered yet: the optimizer may get the rates of this state later
