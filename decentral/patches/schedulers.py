"""Finds the learning-rate schedulers of an optimizer, and reads and sets what they keep private.

A scheduler refers to its optimizer, but the optimizer has no reference back, and torch has no hook for a new scheduler.
So schedulers are found through the garbage collector, which does not see objects from before a `gc.freeze()`. The parts
of a `SequentialLR` or a `ChainedScheduler` are private too.

Needed by: tests/integrations/loop/steps/test_step_loop.py
Upstream: No report is known. It needs an optimizer that lists its schedulers, and combined schedulers that list their
parts.
"""

from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, SequentialLR

from decentral.patches.foreign_changes import require_attribute
from decentral.patches.instances import find_instances


def find_schedulers(optimizers: Sequence[Optimizer]) -> list[LRScheduler]:
    """Return the schedulers of these optimizers, sorted by class name, without those that are part of another."""
    if "initial_lr" not in optimizers[0].param_groups[0]:  # a scheduler would have added this key
        return []
    schedulers = [found for found in find_instances(LRScheduler) if getattr(found, "optimizer", None) in optimizers]
    parts = [part for scheduler in schedulers for part in _list_parts(scheduler)]
    outermost = [scheduler for scheduler in schedulers if scheduler not in parts]
    return sorted(outermost, key=lambda scheduler: type(scheduler).__name__)


def _list_parts(scheduler: object) -> Any:
    """Return the schedulers that a scheduler consists of; most have none."""
    if type(scheduler) in (ChainedScheduler, SequentialLR):
        return require_attribute(scheduler, "_schedulers", "keep a combined scheduler at the job's step")
    return getattr(scheduler, "_schedulers", ())


def count_steps(scheduler: Any) -> int:
    """Return how often a scheduler has been stepped."""
    while not hasattr(scheduler, "last_epoch"):  # a ChainedScheduler
        scheduler = require_attribute(scheduler, "_schedulers", "count the steps of a scheduler")[0]
    return int(scheduler.last_epoch)


def mark_as_stepped(optimizer: Optimizer) -> None:
    """Keep torch from warning that a scheduler is stepped before its optimizer, as happens at an idle node."""
    optimizer._opt_called = True  # type: ignore[attr-defined]
