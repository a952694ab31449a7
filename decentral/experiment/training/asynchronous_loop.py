"""The training loop of asynchronous methods: each node steps at its own pace and never stops for evaluations.

A run lasts for a time, by the driver's clock, or for a number of steps of each node; nodes that are done continue to
answer the others. Evaluations need all nodes, so each node takes snapshots of its model when evaluations are due
(`deferred_evaluation`), and they are evaluated after the run or after a segment of it (`segments`).
"""

from collections.abc import Callable, Mapping
from contextlib import suppress

import torch
from torch import Tensor

from decentral.errors import ExcludedNodeError, LostMeetingError
from decentral.experiment.training.asynchronous_training import AsynchronousTraining
from decentral.experiment.training.deferred_evaluation import DeferredEvaluation
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.loop import EvaluateFunction, TrainingSchedule, is_worth_compiling
from decentral.experiment.training.segments import SegmentPolicy
from decentral.experiment.training.snapshot import Snapshot
from decentral.interface.fused import warm_up

MOST_SKIPS = 3
"""Segments in a row at whose end the nodes fail to meet, after which a run measures no more."""


def train_asynchronously(
    hosted: HostedNodes,
    start: Tensor,
    schedule: TrainingSchedule,
    measure: EvaluateFunction,
    segments: SegmentPolicy | None = None,
    saved: Mapping[int, Snapshot] | None = None,
    on_skip: Callable[[str], None] = lambda _: None,
) -> dict[int, Tensor]:
    """Train the hosted nodes, each at its own pace; a peer's `round` is the node's own step.

    Args:
        start: `(d,)`, the initial model of every node.
        schedule: duration and evaluation interval.
        measure: called with the mean number of steps in place of the round.
        segments: the segments after which the run is checkpointed; one segment by default.
        saved: by hosted node, the snapshots to resume from; by default the run starts anew.
        on_skip: called with a message if the run goes on without a measurement.

    Returns:
        The final model `(d,)` of each hosted node.

    Raises:
        ConfigError: `saved` is of another model or another program.
        DivergedError: a node's loss is not finite.
    """
    driver = hosted.driver
    for dtype in {start.dtype, torch.float64} if is_worth_compiling(driver, start, schedule) else ():
        warm_up(dtype)  # float64 for sums of weights
    nodes = hosted.build(dict.fromkeys(driver.hosted_nodes, start))
    segments = segments or SegmentPolicy()
    evaluation = DeferredEvaluation(hosted, nodes, measure)
    run = AsynchronousTraining(hosted, nodes, schedule, evaluation, segments)

    def snapshots() -> dict[int, Snapshot]:
        return {n: hosted.capture(node, run.round, run.elapsed_s, run.progress(n)) for n, node in nodes.items()}

    def begin() -> None:
        if saved:
            hosted.restore(nodes, saved)
            run.restore(saved)
            run.synchronize(driver)
        else:
            evaluation.take_snapshots(0, dict.fromkeys(nodes, 0.0))
            if driver.lost_neighbors:  # at once: the nodes that have these snapshots may fail
                evaluation.evaluate_rows(0, 0)

    def run_segment() -> None:
        if run.run_segment():
            with suppress(ExcludedNodeError):
                run.synchronize(driver)
                segments.end_segment(run.round, run.is_over, snapshots)
                segments.number += 1

    if not driver.is_left_out:
        with suppress(ExcludedNodeError):
            _try_to_meet(begin, on_skip)
            segments.begin(snapshots)
    skips = 0  # in a row
    while skips or driver.is_left_out or not run.is_over:
        if _try_to_meet(run_segment, on_skip):
            skips = 0
            continue
        skips = skips + 1
        segments.number = segments.number + 1
        if skips == MOST_SKIPS:
            run.finish_unmeasured()
            break
    return hosted.read_models(nodes)


def _try_to_meet(act: Callable[[], None], on_skip: Callable[[str], None]) -> bool:
    """Call a function in which all nodes act together; return False if they go on without that."""
    try:
        act()
    except LostMeetingError as error:
        on_skip(str(error))
        return False
    return True
