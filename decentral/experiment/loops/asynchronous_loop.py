"""The training loop of asynchronous methods, in which each node steps at its own pace.

A run lasts for a time, by the driver's clock, or for a number of steps of each node; nodes that are done continue to
answer the others. It consists of segments (`segments.py`), which `asynchronous_simulation.py` runs in virtual time and
`asynchronous_rank.py` in a real process. `asynchronous_training.py` says when the nodes are evaluated.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import torch
from torch import Tensor

from decentral.errors import ExcludedNodeError, LostBarrierError
from decentral.experiment.loops.asynchronous_evaluation import AsynchronousEvaluation
from decentral.experiment.loops.asynchronous_rank import RankTraining
from decentral.experiment.loops.asynchronous_simulation import SimulatedTraining
from decentral.experiment.loops.asynchronous_training import AsynchronousTraining
from decentral.experiment.loops.hosted_nodes import HostedNodes
from decentral.experiment.loops.loop import EvaluateFunction, TrainingSchedule, is_worth_compiling
from decentral.experiment.loops.segments import SegmentPolicy, SnapshotFunction
from decentral.experiment.loops.snapshot import Snapshot
from decentral.primitives.weighted_sum import warm_up
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.emulation.paced_links import Pacer

MAX_FAILED_BARRIERS = 3
"""After the nodes have failed to meet at the end of this many segments in a row, the run ends without evaluations."""


def train_asynchronously(
    hosted: HostedNodes,
    start: Tensor,
    schedule: TrainingSchedule,
    measure: EvaluateFunction,
    segments: SegmentPolicy | None = None,
    saved: Mapping[int, Snapshot] | None = None,
    on_skip: Callable[[str], None] = lambda _: None,
    pacer: Pacer | None = None,
    *,
    is_compared: bool = False,
) -> dict[int, Tensor]:
    """Train the hosted nodes, each at its own pace; a peer's `round` is the node's own step.

    Args:
        hosted: builds and steps the nodes of this process.
        start: `(d,)`, the initial model of every node.
        schedule: duration and evaluation interval.
        measure: evaluates the models; it gets the mean number of steps in place of the round.
        segments: the segments after which the run is checkpointed; one segment by default.
        saved: by hosted node, the snapshots to resume from; by default the run starts anew.
        on_skip: called with a message if the run goes on without a measurement.
        pacer: delays this process's messages if the links are emulated; it is turned off for measurements.
        is_compared: whether the run is a part of a comparison, in which real processes meet less often.

    Returns:
        The final model `(d,)` of each hosted node.

    Raises:
        ConfigError: `saved` is of another model or another program.
        DivergedError: a node's loss is not finite.
    """
    driver = hosted.driver
    if is_worth_compiling(driver, start, schedule):
        for dtype in {start.dtype, torch.float64}:  # float64 for sums of weights
            warm_up(dtype)
    nodes = hosted.build(dict.fromkeys(driver.hosted_nodes, start))
    segments = segments or SegmentPolicy()
    first_rank = hosted.first_rank
    evaluation = AsynchronousEvaluation(hosted, nodes, measure, pacer)
    run: AsynchronousTraining
    if isinstance(driver, RankDriver):
        run = RankTraining(evaluation, schedule, segments, start.nbytes, is_compared=is_compared)
    else:
        run = SimulatedTraining(evaluation, schedule, segments)

    def snapshots() -> dict[int, Snapshot]:
        return {n: hosted.capture(node, run.round, run.elapsed_s, run.progress(n)) for n, node in nodes.items()}

    def begin() -> None:
        if saved:
            hosted.restore(nodes, saved)
            run.restore(saved)
        first_rank.run(run.synchronize if saved else partial(evaluation.evaluate_now, dict.fromkeys(nodes, 0.0)))

    def end_segment(take_snapshots: SnapshotFunction) -> None:
        run.synchronize()
        segments.end_segment(run.round, run.is_checkpoint_due, run.is_over, take_snapshots)
        segments.number += 1

    def run_segment() -> None:
        if run.run_segment():
            with suppress(ExcludedNodeError):
                first_rank.save(end_segment, snapshots)

    if not first_rank.decide(driver.is_evicted):
        with suppress(ExcludedNodeError):
            _try_to_meet(begin, on_skip)
            first_rank.save(segments.begin, snapshots)
    failed_barriers = 0  # since the last barrier that succeeded
    while failed_barriers or first_rank.decide(driver.is_evicted or not run.is_over):
        if _try_to_meet(run_segment, on_skip):
            failed_barriers = 0
            continue
        failed_barriers += 1
        segments.number += 1
        if failed_barriers == MAX_FAILED_BARRIERS:
            run.finish_unmeasured()
            break
    return hosted.read_models(nodes)


def _try_to_meet(meet: Callable[[], None], on_skip: Callable[[str], None]) -> bool:
    """Call `meet`, which needs all nodes; if they fail to meet, tell `on_skip` why and return False."""
    try:
        meet()
    except LostBarrierError as error:
        on_skip(str(error))
        return False
    return True
