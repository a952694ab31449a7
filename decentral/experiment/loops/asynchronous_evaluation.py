"""Evaluates all nodes of an asynchronous run at one moment: the present, or one of which they have kept snapshots."""

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from math import isnan, nan
from typing import NamedTuple, Self

from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import STALENESS_BINS
from decentral.experiment.loops.hosted_nodes import HostedNodes
from decentral.experiment.loops.loop import EvaluateFunction
from decentral.experiment.results.comparison import AsynchronousProgress
from decentral.interface.algorithm import OUTDATED_WEIGHT
from decentral.runtime import pieces
from decentral.runtime.emulation.paced_links import Pacer
from decentral.runtime.node import Node
from decentral.runtime.stored_vectors import store_copy


@dataclass(frozen=True)
class ModelSnapshot:
    """One node's model and progress at one time."""

    x: Tensor  # (d,)
    share: tuple[Tensor, float] | None  # its summand of the averaged model and its weight; see `weighted_model`
    buffers: tuple[Tensor, ...]
    loss: Tensor | None  # of its last step
    steps: int
    seconds: float
    bytes_sent: int
    staleness: list[int]  # a histogram: counts by age in steps
    batch_counts: tuple[int, int] | None = None  # `AdaptiveBatches.counts`, if the batch size adapts

    def copy(self) -> Self:
        """Return a snapshot that stays as it is while the node trains on."""
        x = _copy_vector(self.x)
        share = self.share
        if share is not None:
            summand, weight = share
            if weight == 0:  # as at the nodes around a hub; these zeros take no memory
                share = summand.new_zeros(()).expand_as(summand), weight
            else:
                share = (x if summand is self.x else _copy_vector(summand)), weight
        return replace(self, x=x, share=share, buffers=tuple(buffer.clone() for buffer in self.buffers))


def _copy_vector(x: Tensor) -> Tensor:
    """Copy `x: (d,)`; a large vector goes to a temporary file, also from a GPU."""
    return store_copy(x.cpu() if x.nbytes > pieces.LARGE_BYTES else x)


class EvaluationMoment(NamedTuple):
    """How far all nodes had come at their snapshots for one evaluation."""

    progress: AsynchronousProgress  # a node without a snapshot has 0 steps and 0 seconds
    measured: set[int]  # the nodes that have a snapshot
    round: int  # their mean number of steps
    seconds: float  # the time of the latest snapshot


@dataclass
class AsynchronousEvaluation:
    """Reads and evaluates the hosted nodes. All processes call each method but `read_node` together."""

    hosted: HostedNodes
    nodes: Mapping[int, Node]
    measure: EvaluateFunction
    pacer: Pacer | None = None  # of emulated links, which need not slow an evaluation down

    def __post_init__(self) -> None:
        self.driver = self.hosted.driver
        self.objectives = self.hosted.objectives

    def read_node(self, node: int, seconds: float) -> ModelSnapshot:
        """Return a snapshot that shares the memory of a hosted node."""
        hosted_node = self.nodes[node]
        batches = self.objectives[node].adaptive_batches
        model = self.hosted.read_model(hosted_node)
        share = self.hosted.weigh_model(hosted_node)
        # A node that is down cannot know how far behind it is, so it gets almost no weight in the merged model.
        if hosted_node.algorithm.ends_with_merge and node in self.driver.down_nodes:
            share = model * OUTDATED_WEIGHT, OUTDATED_WEIGHT
        return ModelSnapshot(
            x=model,
            share=share,
            buffers=tuple(self.objectives[node].module.buffers()),
            loss=hosted_node.loss,
            steps=hosted_node.round,
            seconds=seconds,
            bytes_sent=self.driver.bytes_sent[node],
            staleness=hosted_node.algorithm.staleness(hosted_node.state),
            batch_counts=None if batches is None else batches.counts,
        )

    def evaluate_now(self, seconds: Mapping[int, float]) -> None:
        """Evaluate the nodes as they are; `seconds` has the training time of each hosted node."""
        snapshots = {node: self.read_node(node, seconds[node]) for node in self.nodes}
        moment = self.gather_moment(snapshots)
        assert moment is not None
        self.evaluate(snapshots, moment)

    def evaluate(self, snapshots: Mapping[int, ModelSnapshot], moment: EvaluationMoment) -> None:
        """Evaluate the hosted nodes' snapshots, for which `gather_moment` has returned `moment`."""
        # A node without a snapshot must still join the collectives. It does so with a model that no result counts.
        snapshots = {node: snapshots.get(node) or self.read_node(node, 0.0) for node in self.nodes}
        device = next(iter(self.nodes.values())).x.device
        models = {node: snapshot.x.to(device) for node, snapshot in snapshots.items()}
        self.driver.measure_without(set(range(len(moment.progress.steps))) - moment.measured)
        # `measure` reads the modules' buffers and the driver's bytes_sent: both get the snapshots' values meanwhile.
        bytes_sent = dict(self.driver.bytes_sent)
        buffers = {node: self._swap_buffers(node, snapshot.buffers) for node, snapshot in snapshots.items()}
        self.driver.bytes_sent.update({node: snapshot.bytes_sent for node, snapshot in snapshots.items()})
        shares = {}
        for node, snapshot in snapshots.items():
            if snapshot.share is not None:
                summand, weight = snapshot.share
                shares[node] = (models[node] if summand is snapshot.x else summand.to(device)), weight
        counts = {node: snapshot.batch_counts for node, snapshot in snapshots.items() if snapshot.batch_counts}
        self.measure(
            moment.round,
            moment.seconds,
            models,
            {node: snapshot.loss for node, snapshot in snapshots.items() if snapshot.loss is not None},
            *([shares] if shares else []),
            free=moment.progress,
            **({"batch_counts": counts} if counts else {}),
        )
        self.driver.measure_without(())
        self.driver.bytes_sent.update(bytes_sent)
        for node, previous in buffers.items():
            self._swap_buffers(node, previous)

    def gather(self, reports: Mapping[int, list[float]]) -> list[list[float]]:
        """Gather numbers as `Driver.gather` does, without the delays of emulated links."""
        with self.pacer.switch(is_on=False) if self.pacer else nullcontext():
            return self.driver.gather(reports)

    def gather_moment(self, snapshots: Mapping[int, ModelSnapshot]) -> EvaluationMoment | None:
        """Return all nodes' progress at their snapshots for one evaluation; None if no node has a snapshot."""
        # A node's report is [seconds, steps, *staleness histogram], or all NaN without a snapshot.
        hosted_reports = dict.fromkeys(self.nodes, [nan] * (2 + STALENESS_BINS))
        for node, snapshot in snapshots.items():
            padding = [0.0] * (STALENESS_BINS - len(snapshot.staleness))
            hosted_reports[node] = [snapshot.seconds, snapshot.steps, *snapshot.staleness, *padding]
        reports = self.gather(hosted_reports)
        measured = {node for node, report in enumerate(reports) if not isnan(report[0])}
        if not measured:
            return None
        reports = [report if node in measured else [0.0, 0.0] for node, report in enumerate(reports)]
        histograms = [_drop_trailing_zeros([int(count) for count in report[2:]]) for report in reports]
        steps = [int(report[1]) for report in reports]
        seconds = [report[0] for report in reports]
        progress = AsynchronousProgress(steps=steps, staleness=histograms, seconds=seconds)
        return EvaluationMoment(progress, measured, round(sum(steps) / len(measured)), max(seconds))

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
