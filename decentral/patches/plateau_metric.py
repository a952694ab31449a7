"""Lets decentral choose the metric by which `ReduceLROnPlateau` lowers the learning rate of a wrapped optimizer.

A scheduler has no hook, and an optimizer does not know its schedulers, which a script may create at any time. So the
class's `step` is replaced once. It is unchanged for optimizers that are not registered here.

Needed by: tests/integrations/loop/optimizers/test_plateau.py
Upstream: No report is known. It needs a hook before a scheduler's step, which can be set through the optimizer.
"""

from collections.abc import Callable
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakMethod

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

ChooseMetric = Callable[[float, int], float]
"""Returns the metric that a scheduler is to get, given the script's metric and the scheduler's earlier steps."""

_choices = WeakKeyDictionary[Optimizer, WeakMethod[ChooseMetric]]()


def register_metric_choice(optimizer: Optimizer, choose: ChooseMetric) -> None:
    """Call the bound method `choose` for the schedulers of an optimizer, without keeping either alive."""
    _replace_step()
    _choices[optimizer] = WeakMethod(choose)


def remove_metric_choice(optimizer: Optimizer) -> None:
    """Give the schedulers of an optimizer the script's metric again."""
    _choices.pop(optimizer, None)


@cache
def _replace_step() -> None:
    original = ReduceLROnPlateau.step

    @wraps(original)
    def step(self: ReduceLROnPlateau, metrics: Any, *positional: Any, **named: Any) -> None:
        if (choose := _find_choice(self.optimizer)) is not None:
            metrics = choose(float(metrics), self.last_epoch)
        original(self, metrics, *positional, **named)

    ReduceLROnPlateau.step = step  # type: ignore[method-assign]


def _find_choice(optimizer: Optimizer) -> ChooseMetric | None:
    """Return the choice for an optimizer, or for the one within a wrapper such as accelerate's."""
    for candidate in (optimizer, getattr(optimizer, "optimizer", None)):
        if isinstance(candidate, Optimizer) and (reference := _choices.get(candidate)) is not None:
            return reference()
    return None
