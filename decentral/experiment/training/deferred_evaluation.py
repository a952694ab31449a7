"""Deferred evaluation of asynchronous runs: snapshots of the nodes, evaluated together by row of the metrics.

A simulator hosts all nodes and evaluates a row as soon as it has the last node's snapshot; real processes evaluate
between segments of the run, when no message is under way.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import inf, isnan, nan

from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import STALENESS_BINS
from decentral.experiment.results.comparison import AsynchronousProgress
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.loop import EvaluateFunction
from decentral.interface.algorithm import OUTDATED_WEIGHT
from decentral.runtime.node import Node
from decentral.runtime.stored_vectors import store_copy


@dataclass(frozen=True)
class ModelSnapshot:
    """A copy of one node's model and progress."""

    x: Tensor  # (d,)
    share: tuple[Tensor, float] | None  # of `weighted_model`
    buffers: tuple[Tensor, ...]
    loss: Tensor | None  # of its last step
    steps: int
    seconds: float
    bytes_sent: int
    staleness: list[int]
    batch_counts: tuple[int, int] | None = None  # of adaptive batches


@dataclass
class DeferredEvaluation:
    """The snapshots of the hosted nodes that wait for their evaluation, by row."""

    hosted: HostedNodes
    nodes: Mapping[int, Node]
    evaluate: EvaluateFunction
    last_rows: dict[int, int] = field(default_factory=dict)  # the row of each node's latest snapshot
    _pending: dict[int, dict[int, ModelSnapshot]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.driver, self.objectives = self.hosted.driver, self.hosted.objectives

    def take_snapshots(self, row: int, seconds: Mapping[int, float]) -> None:
        """Take snapshots of all hosted nodes for one row."""
        for node in self.driver.hosted_nodes:
            self.take_snapshot(row, node, seconds[node])

    def take_snapshot(self, row: int, node: int, seconds: float) -> None:
        """Take a snapshot of one node for one row."""
        self._pending.setdefault(row, {})[node] = self._copy_node(node, seconds)
        self.last_rows[node] = row
        if len(self._pending[row]) == self.nodes[node].peer.nodes:  # only in a simulator, which hosts all nodes
            self._evaluate_row(self._pending.pop(row))

    def _copy_node(self, node: int, seconds: float) -> ModelSnapshot:
        hosted = self.nodes[node]
        batches = self.objectives[node].adaptive_batches
        model = self.hosted.read_model(hosted)
        share = self.hosted.weigh_model(hosted)
        if hosted.algorithm.ends_with_merge and node in self.driver.down_nodes:  # it cannot know how far behind it is
            share = model * OUTDATED_WEIGHT, OUTDATED_WEIGHT
        return ModelSnapshot(
            x=(x := store_copy(model)),
            share=None if share is None else (x if share[0] is model else store_copy(share[0]), share[1]),
            buffers=tuple(buffer.clone() for buffer in self.objectives[node].module.buffers()),
            loss=hosted.loss,
            steps=hosted.round,
            seconds=seconds,
            bytes_sent=self.driver.bytes_sent[node],
            staleness=hosted.algorithm.staleness(hosted.state),
            batch_counts=None if batches is None else batches.counts,
        )

    def find_first_row(self, node: int) -> float:
        """Return the first row of which a node has a snapshot that is not evaluated; infinite if there is none."""
        return min(self.pending_snapshots(node), default=inf)

    def evaluate_rows(self, first: int, last: int) -> None:
        """Evaluate some rows, each over the nodes that have a snapshot of it; all processes call this together."""
        for row in range(first, last + 1):
            self._evaluate_row(self._pending.pop(row, {}))

    def restart(self, node: int, row: int) -> None:
        """Continue after a row with the node of a process that comes back; the others may have evaluated without it."""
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
        # A node without a snapshot takes part in the collectives, and counts in no result.
        snapshots = {**snapshots, **{n: self._copy_node(n, 0.0) for n in self.nodes if n not in snapshots}}
        self.driver.measure_without({*range(len(statistics.steps))} - measured)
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
        for node, before in buffers.items():
            self._swap_buffers(node, before)

    def _gather_statistics(self, snapshots: Mapping[int, ModelSnapshot]) -> tuple[AsynchronousProgress, set[int]]:
        """Gather the progress of all nodes at their snapshots, and which nodes have one; the others count 0."""
        own = dict.fromkeys(self.nodes, [nan] * (2 + STALENESS_BINS))
        for node, snapshot in snapshots.items():
            padding = [0.0] * (STALENESS_BINS - len(snapshot.staleness))
            own[node] = [snapshot.seconds, snapshot.steps, *snapshot.staleness, *padding]
        rows = self.driver.gather(own)
        measured = {node for node, row in enumerate(rows) if not isnan(row[0])}
        rows = [row if node in measured else [0.0, 0.0] for node, row in enumerate(rows)]
        histograms = [_trim([int(count) for count in row[2:]]) for row in rows]
        steps = [int(row[1]) for row in rows]
        seconds = [row[0] for row in rows]
        return AsynchronousProgress(steps=steps, staleness=histograms, seconds=seconds), measured

    def _swap_buffers(self, node: int, buffers: Sequence[Tensor]) -> list[Tensor]:
        """Set the values of a module's buffers, and return the previous ones."""
        own = list(self.objectives[node].module.buffers())
        before = [buffer.clone() for buffer in own]
        for buffer, value in zip(own, buffers, strict=True):
            buffer.copy_(value)
        return before


def _trim(histogram: list[int]) -> list[int]:
    last = max((age for age, count in enumerate(histogram) if count), default=-1)
    return histogram[: last + 1]
