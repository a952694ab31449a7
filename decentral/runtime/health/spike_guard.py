"""Keeps one node's bad step from reaching the others, whatever has made it: a gradient, the optimizer or the script.

Before a node sends anything, it measures how far its model has moved by itself; what mixing adds does not count. A
method that does more with its gradient than step has that measured too. A change is a jump if it is far larger than the
node's recent ones, and larger than any so far. A jump stands if most nodes show as much. Otherwise it is a spike: under
`survive` the node leaves before it sends, and comes back with a neighbor's model. Without, there is only a warning.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf, isfinite, prod
from statistics import median_high
from time import sleep
from typing import Any

import torch
from torch import Tensor

from decentral.errors import DivergedError
from decentral.interface.distance_meter import start_copy_to_host
from decentral.interface.peer import Layout
from decentral.interface.traits import Traits
from decentral.runtime.health.change_meter import ChangeMeter
from decentral.runtime.health.corroboration import SIMILAR, Corroboration
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.health.reports import Activity, Jump

OVER_RECENT = 30.0
"""Factor over the largest recent change from which on one is a jump; about a hundred times the typical change."""
OVER_ALL = 3.0
"""The same over the largest change so far. Near a perfect fit most steps are tiny, and some are as large as ever."""
BLOCK, BLOCKS = 16, 4
"""The recent changes are so many whole blocks. The latest ones do not count yet, so a fast growth is a jump too."""
FIRST_CHANGES = 3
"""Changes of a new start that are measured by an earlier limit, or that of the others; at a job's start by none."""
MODEL = "step"
GRADIENT = "gradient"
MIXING = "mixing"
"""A change of the model by the method, which is never a jump, and counts among the usual ones."""
_LOOK_S = 0.02


@dataclass
class History:
    """The sizes of one quantity's changes at a node."""

    count: int = 0
    latest: float = 0.0  # the largest of the block that is not whole yet
    blocks: deque[float] = field(default_factory=lambda: deque(maxlen=BLOCKS))  # the largest of each
    largest: float = 0.0  # of all whole blocks
    inherited: float = inf  # the limit until there are own changes

    def add(self, size: float) -> None:
        """Record a change that is no jump."""
        self.count += 1
        self.latest = max(self.latest, size)
        if self.count % BLOCK == 0:
            self.blocks.append(self.latest)
            self.largest = max(self.largest, self.latest)
            self.latest = 0.0

    @property
    def recent(self) -> float:
        """The largest recent change."""
        return max(self.blocks, default=self.latest)

    @property
    def limit(self) -> float:
        """The largest change that is no jump."""
        if self.count < FIRST_CHANGES:
            return self.inherited
        return max(OVER_RECENT * self.recent, OVER_ALL * self.largest)


class NoGuard:
    """Is told of the course of a node's steps; this one does nothing."""

    def watch(self) -> None:
        """Count all further changes of the model as the node's own."""

    def check(self) -> None:
        """Check the node's own change since the last check; under `survive` the node may be left out afterwards.

        Raises:
            DivergedError: the node has had too many spikes in a row.
        """

    def pause(self) -> None:
        """Call `check`, and count no change until the next `watch`, since the node is about to communicate."""

    def check_gradient(self, gradient: Tensor) -> None:
        """Check a gradient `(d,)` before the method gets it, as `check` does."""

    def follow_return(self) -> None:
        """Go on from a neighbor's model."""

    def forget(self) -> None:
        """Take other weights for no change, since all nodes have got them."""


class SpikeGuard(NoGuard):
    """The guard of one rank.

    Args:
        x: `(d,)`, the model, which stays the same tensor.
        withdraw: makes the node leave, for a reason.
    """

    def __init__(
        self, x: Tensor, layout: Layout, algorithm: Traits, health: NodeHealth, withdraw: Callable[[str], None]
    ) -> None:
        self._x = x
        sizes = [prod(block.shape) for block in layout]
        self._meter = ChangeMeter(sizes if sum(sizes) == len(x) else [len(x)], x.device, is_thorough=health.survives)
        self._health = health
        self._withdraw = withdraw
        self._report = health.reporter.report
        self._has_rounds = not algorithm.is_asynchronous
        self._reads_gradient = algorithm.reads_gradient  # such a method may move the model only between messages
        self._paused_at: Tensor | None = None  # the sketch at `pause`, for such a method
        self._sketch: Tensor | None = None  # None while changes do not count
        self._histories = {MODEL: History(), GRADIENT: History()}
        self._arriving = deque[tuple[str, Tensor, Any]]()  # sizes on their way from a GPU, with their CUDA events
        self._spikes = 0  # without a block of ordinary changes between them
        self._count_at_spike = 0

    def watch(self) -> None:
        if self._sketch is not None:
            return
        self._sketch = self._meter.sketch(self._x)
        if self._paused_at is not None:
            self._take_size(MIXING, torch.dist(self._sketch, self._paused_at))
            self._paused_at = None

    def check(self) -> None:
        if (before := self._sketch) is not None:
            self._sketch = self._meter.sketch(self._x)
            self._take_size(MODEL, torch.dist(self._sketch, before))

    def pause(self) -> None:
        self.check()
        if self._sketch is not None and self._reads_gradient:
            self._paused_at = self._sketch
        self._sketch = None

    def check_gradient(self, gradient: Tensor) -> None:
        if not self._reads_gradient:
            return
        self.check()  # the method may read the model, and overwrite it
        self._take_size(GRADIENT, torch.linalg.vector_norm(self._meter.sketch(gradient)))

    def follow_return(self) -> None:
        self._sketch = self._paused_at = None
        with suppress(RuntimeError):
            reports = [*filter(None, map(self._health.reporter.reports.read, self._health.list_others()))]
            for quantity, history in self._histories.items():
                limits = [report.usual[quantity] for report in reports if quantity in report.usual]
                history.inherited = median_high(limits or [inf])

    def forget(self) -> None:
        self._sketch = self._paused_at = None
        self._arriving.clear()
        self._histories = {quantity: History(inherited=old.limit) for quantity, old in self._histories.items()}

    def _take_size(self, quantity: str, size: Tensor) -> None:
        """Judge the size `()` of a change. For a mere warning, the host does not wait for its GPU."""
        if self._health.survives or not size.is_cuda:
            self._judge(quantity, size.item())
            return
        self._arriving.append((quantity, *start_copy_to_host(size)))
        while self._arriving and self._arriving[0][2].query():
            quantity, size, _ = self._arriving.popleft()
            self._judge(quantity, size.item())

    def _judge(self, quantity: str, size: float) -> None:
        if size == 0 or self._health.is_left_out() or (quantity == MIXING and not isfinite(size)):
            return
        is_checked = quantity != MIXING
        quantity = quantity if is_checked else MODEL
        history = self._histories[quantity]
        if isfinite(size) and (size <= history.limit or not is_checked):
            history.add(size)
            if history.count >= FIRST_CHANGES:
                self._report.usual[quantity] = max(history.limit, SIMILAR * history.latest)
            if history.count == BLOCK * BLOCKS:  # by now, each node that was to jump has
                self._report.jumps.pop(quantity, None)
        elif isfinite(size) or history.count or self._health.survives:  # or each step after a NaN would be a jump
            with suppress(RuntimeError):  # without the store, nobody can be asked
                self._handle_jump(quantity, size if isfinite(size) else inf)

    def _handle_jump(self, quantity: str, size: float) -> None:
        health = self._health
        history = self._histories[quantity]
        jump = self._report.jumps[quantity] = Jump(size, health.reporter.reports.count_jump())
        health.reporter.send()
        place = (self._report.steps, self._report.effects) if self._has_rounds else None
        question = Corroboration(health.reporter.reports, quantity, jump, place, health.list_others)
        what = _describe_jump(quantity, size, history)
        if not health.survives:
            health.warn_unless_corroborated(question, what)
        elif not self._await_answer(question):
            del self._report.jumps[quantity]
            health.reporter.send()
            self._refuse(what)
            return
        self._histories[quantity] = History(inherited=OVER_RECENT * size)

    def _await_answer(self, question: Corroboration) -> bool:
        with self._health.reporter.during(Activity.WAITING):
            while (answer := question.decide()) is None:
                sleep(_LOOK_S)
        return answer

    def _refuse(self, what: str) -> None:
        count = max(history.count for history in self._histories.values())
        self._spikes = 1 + self._spikes * (count < self._count_at_spike + BLOCK)
        self._count_at_spike = count
        self._withdraw(f"{what}, and most others show nothing like it")
        if self._spikes > self._health.max_refusals:
            raise DivergedError(
                f"node {self._health.reporter.node} has had {self._spikes} spikes in a row; check its data, its "
                "settings and its hardware"
            )


def _describe_jump(quantity: str, size: float, history: History) -> str:
    if size == inf:
        return f"its {quantity} is not finite"
    recent = history.recent if history.count >= FIRST_CHANGES else history.inherited / OVER_RECENT
    return f"its {quantity} is {size / recent:,.0f} times as large as any recent one"
