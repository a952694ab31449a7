"""Warns if the nodes' batches differ widely in size. Each node's step counts alike, so a small batch only adds noise.

A batch is measured by the numbers in the first tensor that the model is given, which for text counts tokens.
"""

import logging
from collections.abc import Iterable

import torch
from torch import Tensor

from decentral.integrations.loop.watch.watcher import Watcher
from decentral.patches.module_hooks import watch_inputs
from decentral.runtime.coordination.barrier import MOST_WATCHED
from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.events import log_event

MEASURED_STEPS = 4
MOST_RATIO = 8
"""Ratio of two nodes' batches from which the warning is given."""
_LOOKS = 10  # of the reporter's thread, a second apart; a node that begins later makes the comparison itself


class BatchSizeCheck:
    """Measures this rank's first batches, and lets the reporter's thread compare them with those of the first nodes."""

    def __init__(self, watcher: Watcher) -> None:
        coordination = watcher.replica.driver.coordination
        self._module = watcher.replica.model.module
        self._watcher = watcher
        self._reporter = coordination.reporter
        self._numbers = 0
        self._handle = watch_inputs(self._module, self._see_inputs)
        self._reporter.periodic_tasks.append(_Comparison(coordination).look)

    def _see_inputs(self, inputs: Iterable[object]) -> None:
        steps = self._watcher.optimizer_steps
        if steps >= MEASURED_STEPS:
            self._reporter.report.step_inputs = self._numbers // steps
            self.remove()
        elif self._module.training and torch.is_grad_enabled():
            self._numbers += next((value.numel() for value in inputs if isinstance(value, Tensor)), 0)

    def remove(self) -> None:
        """Stop measuring."""
        self._handle.remove()


class _Comparison:
    """The part that the reporter keeps, which must not keep the model alive."""

    def __init__(self, coordination: Coordination) -> None:
        self._coordination = coordination
        self._looks = 0

    def look(self) -> None:
        reporter = self._coordination.reporter
        own = reporter.report.step_inputs
        if not own or self._looks >= _LOOKS:
            return
        self._looks += 1
        reports = reporter.reports.read_many(range(min(reporter.reports.nodes, MOST_WATCHED)))
        sizes = {node: report.step_inputs for node, report in enumerate(reports) if report and report.step_inputs}
        sizes[reporter.node] = own
        small = min(sizes, key=sizes.__getitem__)
        large = max(sizes, key=sizes.__getitem__)
        if sizes[large] < MOST_RATIO * sizes[small]:
            return
        self._looks = _LOOKS
        rank = [reporter.node, reporter.reports.index]
        if self._coordination.decide(f"tells of small batches of {small}", rank) == rank:
            line = (
                f"the batches of node {large} are {sizes[large] / sizes[small]:.0f} times as large as those of node "
                f"{small}, whose steps have the same weight and make the model worse; let that node accumulate "
                "gradients to about the same batch size, or train without it"
            )
            log_event(logging.WARNING, "unequal_batches", line, node=small)
