"""The progress of an asynchronous run, and what simulations and real processes do alike between its segments.

A row is the number of an evaluation; row 0 is the initial model. Each row shows all nodes at one time. A timed run ends
after `duration_s`, and has a row every `evaluate_every_s`. Any other run ends after `rounds` steps of each node, and
has a row whenever the nodes' mean number of steps has grown by `evaluate_every`.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from math import ceil, inf
from statistics import fmean
from typing import Any

from torch import Tensor

from decentral.errors import LostBarrierError
from decentral.experiment.loops.asynchronous_evaluation import AsynchronousEvaluation
from decentral.experiment.loops.loop import TrainingSchedule, check_finite
from decentral.experiment.loops.segments import NodeProgress, SegmentPolicy, read_progress
from decentral.experiment.loops.snapshot import Snapshot
from decentral.runtime.node import Node


class AsynchronousTraining(ABC):
    """The hosted nodes' steps, times and rows; `SimulatedTraining` and `RankTraining` run the segments."""

    def __init__(self, evaluation: AsynchronousEvaluation, schedule: TrainingSchedule, segments: SegmentPolicy) -> None:
        self._hosted = evaluation.hosted
        self._nodes = evaluation.nodes
        self._driver = evaluation.driver
        self._schedule = schedule
        self._evaluation = evaluation
        self._segments = segments
        for node in self._nodes.values():
            node.shared["segment"] = self
        self.elapsed_s = 0.0  # when the last segment ended
        self.simulator_state: Mapping[int, Any] | None = None  # by node
        self._ended_s = dict.fromkeys(self._nodes, 0.0)  # by node, when its last step ended
        self._row = 0  # the latest that has been due
        self._slowest_steps = 0  # steps of the slowest node at the last `synchronize`
        self._has_synchronized = False
        self._segment_steps = self._schedule.rounds  # the count of steps at which a node ends this segment
        self._segment_end_s = 0.0  # when this segment ends, unless it is cut short; infinite if the run is not timed
        self.round = 0  # about the nodes' mean number of steps; it names checkpoints

    @property
    def is_timed(self) -> bool:
        return self._schedule.duration_s is not None

    @property
    def is_over(self) -> bool:
        """Whether all nodes have taken their steps, or the time is over."""
        if self._schedule.duration_s is None:
            return self._slowest_steps >= self._schedule.rounds
        return self.elapsed_s >= self._schedule.duration_s

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether the last segment has had its full length, and was not cut short by a signal or a barrier."""
        return self.elapsed_s >= self._segment_end_s if self.is_timed else self._slowest_steps >= self._segment_steps

    @property
    def _row_s(self) -> float:
        """The seconds between two rows of a timed run; by default a twentieth of the run."""
        assert self._schedule.duration_s is not None
        return self._schedule.evaluate_every_s or self._schedule.duration_s / 20

    @property
    def _last_row(self) -> int:
        """The row of the final evaluation; it depends only on the schedule, so all processes agree on it."""
        if self._schedule.duration_s is None:
            return -(-self._schedule.rounds // self._schedule.evaluate_every)  # rounded up
        return ceil(self._schedule.duration_s / self._row_s - 1e-9)

    @property
    def _has_rows_left(self) -> bool:
        """Whether a row is still to come before the final one."""
        return self._row + 1 < self._last_row

    def _find_due_row(self, mean_steps: float, now_s: float) -> int:
        """Return the latest row that is due after these steps and seconds, the final one aside."""
        rows = now_s / self._row_s if self.is_timed else mean_steps / self._schedule.evaluate_every
        return min(int(rows), self._last_row - 1)

    def progress(self, node: int) -> NodeProgress:
        """Return the progress that a checkpoint saves of a node, in addition to the method's `State`."""
        clock = (self.simulator_state or {}).get(node)
        steps = self._nodes[node].round
        loss = self._nodes[node].loss
        return NodeProgress(steps, self._ended_s[node], self._row, loss, {}, clock)

    def restore(self, saved: Mapping[int, Snapshot]) -> None:
        """Continue from the hosted nodes' snapshots, taken between two segments."""
        progress_by_node = {
            node: read_progress(snapshot, self._nodes[node].x.device) for node, snapshot in saved.items()
        }
        for node, progress in progress_by_node.items():
            self._nodes[node].round = progress.steps
            self._nodes[node].loss = progress.loss
            self._ended_s[node] = progress.ended_s
        self._row = min(progress.row for progress in progress_by_node.values())
        self.elapsed_s = max(snapshot.seconds for snapshot in saved.values())
        clocks = {node: progress.clock for node, progress in progress_by_node.items()}
        self.simulator_state = None if None in clocks.values() else clocks

    def synchronize(self) -> None:
        """Gather all nodes' progress, and evaluate the rows that are due.

        All processes call this together, between two segments.
        """
        ended_s = {node: max(at_s, self._schedule.duration_s or 0.0) for node, at_s in self._ended_s.items()}
        shared = [self.elapsed_s, self._row, self._segment_end_s, self._segment_steps]
        reports = {number: [node.round, ended_s[number], *shared] for number, node in self._nodes.items()}
        steps, ends_s, seconds, rows, segment_ends_s, segment_steps = self._gather_columns(reports)
        # These two differ between nodes after a failed barrier, but all must agree whether a checkpoint is due.
        self._segment_end_s = min(segment_ends_s)
        self._segment_steps = int(min(segment_steps))
        self.elapsed_s = max(seconds)
        self._slowest_steps = int(min(steps))
        self._has_synchronized = True
        mean_steps = round(fmean(steps))
        # The mean falls when a fast node fails, but the round names checkpoints and must not go back.
        self.round = mean_steps if mean_steps >= self.round else self.round + 1
        if not self.is_over:
            self._evaluate_due_rows(fmean(steps), inf)
        elif min(rows) < self._last_row:
            self._schedule.on_end(self.round, self._hosted.read_models(self._nodes))
            self._evaluate_due_rows(fmean(steps), self._schedule.duration_s or max(ends_s))
            self._evaluation.evaluate_now(ended_s)
            self._row = self._last_row

    def _gather_columns(self, reports: Mapping[int, list[float]]) -> list[tuple[float, ...]]:
        """Gather a list of numbers from each node; return for each position the numbers of the living nodes."""
        gathered = self._evaluation.gather(reports)
        return list(zip(*(gathered[node] for node in self._driver.living_nodes), strict=True))

    @abstractmethod
    def _evaluate_due_rows(self, mean_steps: float, end_s: float) -> None:
        """Evaluate the rows that still wait for it between two segments, if they lie before the time `end_s`."""

    @abstractmethod
    def run_segment(self) -> bool:
        """Run the next segment; return False if the others have ended it without the hosted node.

        Raises:
            ExcludedNodeError: no neighbor takes the hosted node back.
        """

    def _begin_segment(self) -> None:
        """Set the end of the next segment, and resume the nodes."""
        every = self._segments.every
        every_s = self._segments.every_s
        schedule = self._schedule
        if schedule.duration_s is None:
            next_checkpoint = schedule.rounds if every is None else every * (self._slowest_steps // every + 1)
            self._segment_steps = min(schedule.rounds, next_checkpoint)
            self._segment_end_s = inf
        elif every_s is None:
            self._segment_end_s = schedule.duration_s
        elif self.is_checkpoint_due:  # a barrier does not put the next checkpoint off
            self._segment_end_s = min(schedule.duration_s, self.elapsed_s + every_s)
        for node in self._nodes.values():
            node.elapsed_s = self.elapsed_s
            if self._has_synchronized:
                node.resume()

    def state_dict(self) -> dict[str, Any]:
        """Return the progress that is handed over to a neighbor which rejoins in the middle of a segment."""
        return {"round": self.round, "row": self._row, "last_step": self._segment_steps, "end_s": self._segment_end_s}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Take over a neighbor's progress, as its `state_dict` returned it, when the hosted node rejoins."""
        self.round = state_dict["round"]
        self._row = state_dict["row"]
        self._segment_steps = state_dict["last_step"]
        self._segment_end_s = state_dict["end_s"]

    def finish_unmeasured(self) -> None:
        """Take all remaining steps without checkpoints or evaluations; for nodes that can no longer meet."""
        self._segments = SegmentPolicy()
        with suppress(LostBarrierError):
            self.run_segment()

    def _has_step(self, node: Node, now_s: float) -> bool:
        """Whether a node takes another step: the segment is not over, and no early end of it is requested."""
        is_over = now_s >= self._segment_end_s if self.is_timed else node.round >= self._segment_steps
        return not is_over and not self._segments.is_requested()

    def _record_step(self, node: int, loss: Tensor, now_s: float) -> None:
        """Check the loss of a finished step, and note its time."""
        check_finite({node: loss}, self._nodes[node].round - 1)
        self._ended_s[node] = now_s
        self._schedule.on_time(now_s)
