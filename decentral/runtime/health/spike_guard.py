"""Keeps one node's bad step from reaching the other nodes, whether a gradient, the optimizer or the script made it.

Before a node sends anything, its guard measures how far the model has moved by the node's own doing; changes by mixing
are never refused. If the method does more with its gradient than take a step, the gradient is measured too. A change is
a jump if it is far larger than the node's recent changes, and larger than any so far. The guard does not copy a large
model: it compares sketches, which are short vectors that `ChangeMeter` computes from the model.

A jump is accepted if most nodes show a similar one. Otherwise it is a spike. Under `survive`, the node then leaves
before it sends, and rejoins with a neighbor's model. Without `survive`, there is only a warning. `Node` calls the
guard in the training thread.

The sender checks, and not the receiver. A receiver may see only fragments or compressed differences, in which it cannot
tell the sender's own step from gossip. By then, the spike would also have reached the other neighbors.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf, isfinite, prod
from statistics import median_high
from time import sleep
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.errors import DivergedError
from decentral.interface.distance_meter import start_copy_to_host
from decentral.interface.effects import PieceWork
from decentral.interface.peer import Layout
from decentral.interface.traits import Traits
from decentral.runtime.coordination.reports import Activity, Jump
from decentral.runtime.health.change_meter import ChangeMeter
from decentral.runtime.health.corroboration import SIMILAR, Corroboration
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.transport.store.errors import StoreError

OVER_RECENT = 30.0
"""A jump exceeds the largest recent change by this factor, which makes it about a hundred times the typical change."""
OVER_ALL = 3.0
"""A jump also exceeds the largest change so far by this factor. Near a perfect fit, most steps are tiny, but some are
as large as ever."""
BLOCK = 16
"""Changes in one block of a `History`. An unfinished block does not count yet, so fast growth is a jump too."""
BLOCKS = 4
"""The recent changes are those in this many finished blocks."""
FIRST_CHANGES = 3
"""A `History` sets its own limit once it has this many changes. Until then, it uses `History.inherited`."""
MODEL = "step"
"""The quantity for the node's own change of its model. Messages to the user contain the names of quantities."""
GRADIENT = "gradient"
"""The quantity for the norm of the gradient."""
MIXING = "mixing"
"""The quantity for a change of the model between `pause` and `watch`, while the node communicates. It is measured only
if the method reads its gradient, since such a method may make its whole step there. It is never a jump, but it is added
to the history of `MODEL`, and so may raise that limit."""
_LOOK_S = 0.02  # between two readings of the other nodes' reports


@dataclass
class History:
    """The sizes of one quantity's changes at a node, kept as the largest size in each block of `BLOCK` changes."""

    count: int = 0
    latest: float = 0.0  # the largest change in the unfinished block
    blocks: deque[float] = field(default_factory=lambda: deque(maxlen=BLOCKS))  # the largest change of each
    largest: float = 0.0  # the largest change in all finished blocks
    inherited: float = inf  # the first limit, from an earlier history or other nodes; none at a job's start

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


class _PendingSize(NamedTuple):
    """The size of a change, on its way from a GPU to the host."""

    quantity: str
    size: Tensor  # (), in CPU memory; valid once `copied` has happened
    copied: Any  # a CUDA event


class NoGuard:
    """The calls that a `Node` makes to its guard. This class ignores them, and `SpikeGuard` acts on them."""

    def watch(self) -> None:
        """Count all further changes of the model as the node's own."""

    def check(self) -> None:
        """Check the node's own change since the last check; under `survive` the node may be evicted afterwards.

        Raises:
            DivergedError: the node has had too many spikes in a row.
        """

    def pause(self) -> None:
        """Call `check`, and count no change until the next `watch`, since the node is about to communicate."""

    def follow_pieces(self, work: PieceWork) -> PieceWork:
        """Return work that also checks the step that `work` takes within a mixing. Call it before `pause`."""
        return work

    def check_gradient(self, gradient: Tensor) -> None:
        """Check a gradient `(d,)` before the method gets it. A spike has the same consequences as in `check`."""

    def follow_return(self) -> None:
        """Note that the node has rejoined with a neighbor's model, and inherit the other nodes' median limits."""

    def forget(self) -> None:
        """Start measuring anew, since all nodes get other weights, as from a checkpoint; that is no jump."""


class SpikeGuard(NoGuard):
    """Measures the changes of one rank's model, and acts on spikes. `NoGuard` documents the methods.

    Args:
        x: `(d,)`, the model's flat parameters, which the node changes in place.
        layout: the shapes of the parameter tensors in `x`.
        withdraw: makes the node leave the run; called with the reason. None if the run cannot go on without a node.
    """

    def __init__(
        self,
        x: Tensor,
        layout: Layout,
        algorithm: Traits,
        health: NodeHealth,
        withdraw: Callable[[str], None] | None = None,
    ) -> None:
        self._x = x
        sizes = [prod(block.shape) for block in layout]
        self._meter = ChangeMeter(sizes if sum(sizes) == len(x) else [len(x)], x.device, is_thorough=health.survives)
        self._health = health
        self._withdraw = withdraw
        self._report = health.reporter.report
        # Nodes that wait for tokens have common rounds too, but communicate at different points of them.
        self._runs_in_lockstep = not algorithm.is_asynchronous and not algorithm.works_on_request
        self._reads_gradient = algorithm.reads_gradient  # such a method may move the model only between messages
        self._paused_at: Tensor | None = None  # the sketch at `pause`, for such a method
        self._sketch: Tensor | None = None  # of the model at the last `watch` or `check`; None while paused
        self._histories = {MODEL: History(), GRADIENT: History()}
        self._pending_sizes = deque[_PendingSize]()
        self._spikes = 0  # in a row, with less than a block of ordinary changes between any two
        self._count_at_spike = 0  # ordinary changes before the latest spike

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

    def follow_pieces(self, work: PieceWork) -> PieceWork:
        self.check()
        if (before := self._sketch) is None:
            return work
        return self._meter.sketch_as_written(
            self._x, work, lambda after: self._take_size(MODEL, torch.dist(after, before))
        )

    def check_gradient(self, gradient: Tensor) -> None:
        if not self._reads_gradient:
            return
        self.check()  # the method may read the model, and overwrite it
        self._take_size(GRADIENT, torch.linalg.vector_norm(self._meter.sketch(gradient)))

    def follow_return(self) -> None:
        self._sketch = self._paused_at = None
        with suppress(StoreError):  # without the store, the limits stay as they are
            answers = map(self._health.reporter.reports.read, self._health.list_others())
            reports = [report for report in answers if report is not None]
            for quantity, history in self._histories.items():
                limits = [report.usual[quantity] for report in reports if quantity in report.usual]
                history.inherited = median_high(limits or [inf])

    def forget(self) -> None:
        self._sketch = self._paused_at = None
        self._pending_sizes.clear()
        self._histories = {quantity: History(inherited=old.limit) for quantity, old in self._histories.items()}

    def _take_size(self, quantity: str, size: Tensor) -> None:
        """Judge the size `()` of a change.

        Without `survive` a spike only leads to a warning, so a size on a GPU is judged later, without waiting for it.
        """
        if self._health.survives or not size.is_cuda:
            self._judge(quantity, size.item())
            return
        self._pending_sizes.append(_PendingSize(quantity, *start_copy_to_host(size)))
        while self._pending_sizes and self._pending_sizes[0].copied.query():
            arrived = self._pending_sizes.popleft()
            self._judge(arrived.quantity, arrived.size.item())

    def _judge(self, quantity: str, size: float) -> None:
        """Add an ordinary change to its history, or handle it as a jump."""
        if size == 0 or self._health.is_evicted() or (quantity == MIXING and not isfinite(size)):
            return
        is_checked = quantity != MIXING
        quantity = quantity if is_checked else MODEL
        history = self._histories[quantity]
        if isfinite(size) and (size <= history.limit or not is_checked):
            history.add(size)
            if history.count >= FIRST_CHANGES:
                # Another node whose jump is no larger than this size counts this node as showing a similar one.
                self._report.usual[quantity] = max(history.limit, SIMILAR * history.latest)
            if history.count == BLOCK * BLOCKS:  # the other nodes have had time to see the last jump
                self._report.jumps.pop(quantity, None)
        elif isfinite(size) or history.count or self._health.survives:
            # Without `survive`, a model that has become NaN stays so. Its first NaN is a jump, which empties the
            # history. `history.count` then stays 0, so the further steps are not reported as jumps again.
            with suppress(StoreError):  # without the store, nobody can be asked
                self._handle_jump(quantity, size if isfinite(size) else inf)

    def _handle_jump(self, quantity: str, size: float) -> None:
        """Report a jump, and ask whether the other nodes share it. Only under `survive` does the node wait for that."""
        health = self._health
        history = self._histories[quantity]
        jump = Jump(size, health.reporter.reports.count_jump())
        self._report.jumps[quantity] = jump
        health.reporter.send()
        place = (self._report.steps, self._report.effects) if self._runs_in_lockstep else None
        corroboration = Corroboration(health.reporter.reports, quantity, jump, place, health.list_others)
        what = _describe_jump(quantity, size, history)
        if not health.survives:
            health.warn_unless_corroborated(corroboration, what)
        elif not self._await_answer(corroboration):
            del self._report.jumps[quantity]
            health.reporter.send()
            self._refuse(what)
            return
        # The jump was accepted, or the node goes on without `survive`. Changes of this size count as usual now.
        self._histories[quantity] = History(inherited=OVER_RECENT * size)

    def _await_answer(self, corroboration: Corroboration) -> bool:
        with self._health.reporter.during(Activity.WAITING):
            while (answer := corroboration.decide()) is None:
                sleep(_LOOK_S)
        return answer

    def _refuse(self, what: str) -> None:
        """Leave the run because of the spike that `what` describes; raise DivergedError after too many in a row."""
        count = max(history.count for history in self._histories.values())
        is_in_a_row = count < self._count_at_spike + BLOCK
        self._spikes = self._spikes + 1 if is_in_a_row else 1
        self._count_at_spike = count
        assert self._withdraw is not None
        self._withdraw(f"{what}, and most other nodes show nothing like it")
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
