"""Evaluates an asynchronous run from copies of the nodes' models, so that no node waits for an evaluation.

Each copy, a `ModelSnapshot`, belongs to a row: the number of an evaluation in the run's metrics. A simulator hosts all
nodes and evaluates a row as soon as it has the last node's snapshot. Real processes evaluate between segments of the
run, when no message is under way.
"""

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from math import inf, isnan, nan

from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import STALENESS_BINS
from decentral.experiment.results.comparison import AsynchronousProgress
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.loop import EvaluateFunction
from decentral.interface.algorithm import OUTDATED_WEIGHT
from decentral.runtime.emulation.paced_links import Pacer
from decentral.runtime.node import Node
from decentral.runtime.stored_vectors import store_copy


@dataclass(frozen=True)
class ModelSnapshot:
    """A copy of one node's model and progress."""

    x: Tensor  # (d,)
    share: tuple[Tensor, float] | None  # its summand of the averaged model and its weight; see `weighted_model`
    buffers: tuple[Tensor, ...]
    loss: Tensor | None  # of its last step
    steps: int
    seconds: float
    bytes_sent: int
    staleness: list[int]  # a histogram: counts by age in steps
    batch_counts: tuple[int, int] | None = None  # `AdaptiveBatches.counts`, if the batch size adapts


@dataclass
class DeferredEvaluation:
    """Takes snapshots of the hosted nodes, and keeps them until their row can be evaluated."""

    hosted: HostedNodes
    nodes: Mapping[int, Node]
    evaluate: EvaluateFunction
    pacer: Pacer | None = None  # of emulated links, which need not slow an evaluation down
    last_rows: dict[int, int] = field(default_factory=dict)  # the row of each node's latest snapshot
    _pending: dict[int, dict[int, ModelSnapshot]] = field(default_factory=dict)  # by row, then by node

    def __post_init__(self) -> None:
        self.driver = self.hosted.driver
        self.objectives = self.hosted.objectives

    def take_snapshots(self, row: int, seconds: Mapping[int, float]) -> None:
        """Take snapshots of all hosted nodes for one row."""
        for node in self.driver.hosted_nodes:
            self.take_snapshot(row, node, seconds[node])

    def take_snapshot(self, row: int, node: int, seconds: float) -> None:
        """Take a snapshot of one node for one row, and evaluate the row if this completes it."""
        self._pending.setdefault(row, {})[node] = self._copy_node(node, seconds)
        self.last_rows[node] = row
        if len(self._pending[row]) == self.nodes[node].peer.nodes:  # only in a simulator, which hosts all nodes
            self._evaluate_row(self._pending.pop(row))

    def _copy_node(self, node: int, seconds: float) -> ModelSnapshot:
        hosted_node = self.nodes[node]
        batches = self.objectives[node].adaptive_batches
        model = self.hosted.read_model(hosted_node)
        share = self.hosted.weigh_model(hosted_node)
        # A node that is down cannot know how far behind it is, so it gets almost no weight in the merged model.
        if hosted_node.algorithm.ends_with_merge and node in self.driver.down_nodes:
            share = model * OUTDATED_WEIGHT, OUTDATED_WEIGHT
        x = store_copy(model)
        if share is not None:
            summand, weight = share
            share = (x if summand is model else store_copy(summand)), weight
        return ModelSnapshot(
            x=x,
            share=share,
            buffers=tuple(buffer.clone() for buffer in self.objectives[node].module.buffers()),
            loss=hosted_node.loss,
            steps=hosted_node.round,
            seconds=seconds,
            bytes_sent=self.driver.bytes_sent[node],
            staleness=hosted_node.algorithm.staleness(hosted_node.state),
            batch_counts=None if batches is None else batches.counts,
        )

    def find_first_row(self, node: int) -> float:
        """Return the row of a node's oldest snapshot that awaits evaluation; infinity if no snapshot does."""
        return min(self.pending_snapshots(node), default=inf)

    def evaluate_rows(self, first: int, last: int) -> None:
        """Evaluate the rows `first` to `last`, inclusive; all processes call this together.

        Each row is evaluated over the nodes that have a snapshot for it.
        """
        for row in range(first, last + 1):
            self._evaluate_row(self._pending.pop(row, {}))

    def restart(self, node: int, row: int) -> None:
        """Drop all pending snapshots, and let a node that comes back continue after `row`.

        The other nodes may have evaluated the dropped rows without this node.
        """
        self._pending.clear()
        self.last_rows[node] = row

    def pending_snapshots(self, node: int) -> dict[int, ModelSnapshot]:
        """Return a node's snapshots that are not evaluated yet, by row."""
        return {row: snapshots[node] for row, snapshots in sorted(self._pending.items()) if node in snapshots}

    def restore_snapshots(self, node: int, snapshots: Mapping[int, ModelSnapshot]) -> None:
        """Restore a node's snapshots, as `pending_snapshots` returned them."""
        for row, snapshot in snapshots.items():
            self._pending.setdefault(row, {})[node] = snapshot

    def _evaluate_row(self, snapshots: Mapping[int, ModelSnapshot]) -> None:
        statistics, measured = self._gather_statistics(snapshots)
        if not measured:
            return
        # A node without a snapshot must still join the collectives. It does so with a fresh copy that no result counts.
        placeholders = {node: self._copy_node(node, 0.0) for node in self.nodes if node not in snapshots}
        snapshots = {**snapshots, **placeholders}
        self.driver.measure_without(set(range(len(statistics.steps))) - measured)
        # `evaluate` reads the modules' buffers and the driver's bytes_sent: both get the snapshots' values meanwhile.
        bytes_sent = dict(self.driver.bytes_sent)
        buffers = {node: self._swap_buffers(node, snapshot.buffers) for node, snapshot in snapshots.items()}
        self.driver.bytes_sent.update({node: snapshot.bytes_sent for node, snapshot in snapshots.items()})
        shares = {node: snapshot.share for node, snapshot in snapshots.items() if snapshot.share is not None}
        counts = {node: snapshot.batch_counts for node, snapshot in snapshots.items() if snapshot.batch_counts}
        self.evaluate(
            round(sum(statistics.steps) / len(measured)),
            max(snapshot.seconds for snapshot in snapshots.values()),
            {node: snapshot.x for node, snapshot in snapshots.items()},
            {node: snapshot.loss for node, snapshot in snapshots.items() if snapshot.loss is not None},
            *([shares] if shares else []),
            free=statistics,
            **({"batch_counts": counts} if counts else {}),
        )
        self.driver.measure_without(())
        self.driver.bytes_sent.update(bytes_sent)
        for node, previous in buffers.items():
            self._swap_buffers(node, previous)

    def _gather_statistics(self, snapshots: Mapping[int, ModelSnapshot]) -> tuple[AsynchronousProgress, set[int]]:
        """Return all nodes' progress at their snapshots of one row, and the set of nodes that have such a snapshot.

        A node without a snapshot is listed with 0 steps and 0 seconds.
        """
        # A node's report is [seconds, steps, *staleness histogram], or all NaN without a snapshot.
        hosted_reports = dict.fromkeys(self.nodes, [nan] * (2 + STALENESS_BINS))
        for node, snapshot in snapshots.items():
            padding = [0.0] * (STALENESS_BINS - len(snapshot.staleness))
            hosted_reports[node] = [snapshot.seconds, snapshot.steps, *snapshot.staleness, *padding]
        with self.pacer.switch(is_on=False) if self.pacer else nullcontext():
            reports = self.driver.gather(hosted_reports)
        measured = {node for node, report in enumerate(reports) if not isnan(report[0])}
        reports = [report if node in measured else [0.0, 0.0] for node, report in enumerate(reports)]
        histograms = [_drop_trailing_zeros([int(count) for count in report[2:]]) for report in reports]
        steps = [int(report[1]) for report in reports]
        seconds = [report[0] for report in reports]
        return AsynchronousProgress(steps=steps, staleness=histograms, seconds=seconds), measured

    def _swap_buffers(self, node: int, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Set the values of a module's buffers, and return the previous ones."""
        module_buffers = list(self.objectives[node].module.buffers())
        previous = [buffer.clone() for buffer in module_buffers]
        for buffer, value in zip(module_buffers, buffers, strict=True):
            buffer.copy_(value)
        return previous


def _drop_trailing_zeros(histogram: list[int]) -> list[int]:
    last = max((age for age, count in enumerate(histogram) if count), default=-1)
    return histogram[: last + 1]
