"""Runs the segments of an asynchronous run in a real process, which hosts one node.

An evaluation needs all nodes, so when a row is due the node only copies its model. It looks for
due rows at the end of each gradient and each wait, before the method uses the result. So even a slow node's copy shows
the model as it was at the row's time.

Now and then the nodes meet to evaluate their copies, which ends a segment. The clock runs until the last message has
arrived, so that none travels for free. To keep that cost small, barriers are seldom, and slow nodes stop first.

All ranks of a node run the segments. The first alone requests a stop, copies the model, and decides by its clock.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from logging import WARNING
from math import inf
from statistics import fmean
from typing import Any

from decentral.errors import ExcludedNodeError, LostBarrierError
from decentral.experiment.loops.asynchronous_evaluation import AsynchronousEvaluation, ModelSnapshot
from decentral.experiment.loops.asynchronous_training import AsynchronousTraining
from decentral.experiment.loops.hosted_rank import HostedRank
from decentral.experiment.loops.loop import TrainingSchedule
from decentral.experiment.loops.segments import SegmentPolicy
from decentral.runtime.coordination.asynchronous_stop import AsynchronousStop
from decentral.runtime.coordination.job_step import JobStep
from decentral.runtime.drivers.asynchronous import TimeOverError
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event

BARRIER_EVERY_S = 5.0
"""Seconds of training after which nodes meet even though they have room for more snapshots."""
COMPARED_BARRIER_EVERY_S = 60.0
"""The same in a comparison, where an early barrier would be a large part of the time to the target."""
MAX_WAITING_SHARE = 0.02
"""After a barrier, nodes train until their wait for it is at most this share of the time since."""
MAX_SNAPSHOTS = 12
"""How many snapshots a node keeps, unless its model is small."""
SMALL_BYTES = 32_000_000
"""Of a small model, a node keeps as many snapshots as fit into this memory, up to `MAX_SMALL_SNAPSHOTS`."""
MAX_SMALL_SNAPSHOTS = 128


class KeptSnapshots:
    """The snapshots of one node that await evaluation.

    If they do not fit, only every second row is kept, then every fourth, and so on. So the rows stay evenly spaced, and
    all nodes keep the same ones without a message.

    Attributes:
        by_row: the snapshots, by the number of their evaluation.
        stride: only rows that are multiples of it are kept.
    """

    def __init__(self, model_bytes: int) -> None:
        self._capacity = max(MAX_SNAPSHOTS, min(SMALL_BYTES // model_bytes, MAX_SMALL_SNAPSHOTS))
        self.by_row: dict[int, ModelSnapshot] = {}
        self.stride = 1

    @property
    def is_filling(self) -> bool:
        """Whether it is time to request a barrier; the room that is left lasts while slow nodes end their steps."""
        return self.stride > 1 or 3 * len(self.by_row) >= 2 * self._capacity

    def add(self, seconds: Mapping[int, float], copy_node: Callable[[], ModelSnapshot]) -> None:
        """Keep one result of `copy_node` for several rows, whose times are `seconds`; call it only if one is kept."""
        while sum(row % self.stride == 0 for row in (*self.by_row, *seconds)) > self._capacity:
            self.stride *= 2
        self.by_row = {row: kept for row, kept in self.by_row.items() if row % self.stride == 0}
        if rows := [row for row in seconds if row % self.stride == 0]:
            snapshot = copy_node()
            self.by_row |= {row: replace(snapshot, seconds=seconds[row]) for row in rows}

    def clear(self) -> None:
        """Drop all snapshots, and keep every row again."""
        self.by_row = {}
        self.stride = 1


class RankTraining(AsynchronousTraining):
    """An asynchronous run in a real process.

    Args:
        model_bytes: the size of the node's whole model.
        is_compared: whether the run is a part of a comparison.
    """

    _driver: RankDriver
    _hosted: HostedRank
    _stop: AsynchronousStop  # of the present segment
    _job_step: JobStep  # likewise

    def __init__(
        self,
        evaluation: AsynchronousEvaluation,
        schedule: TrainingSchedule,
        segments: SegmentPolicy,
        model_bytes: int,
        *,
        is_compared: bool,
    ) -> None:
        super().__init__(evaluation, schedule, segments)
        ((self._number, self._node),) = self._nodes.items()
        self._first_rank = self._hosted.first_rank
        self._reporter = self._driver.coordination.reporter
        self._barrier_every_s = COMPARED_BARRIER_EVERY_S if is_compared else BARRIER_EVERY_S
        self._kept = KeptSnapshots(model_bytes)
        self._seen_rows: deque[tuple[int, float]] = deque()  # rows that the reporter has found due, and when
        self._idle_snapshot: ModelSnapshot | None = None  # stands for a node of several ranks while it serves
        self._has_begun = False  # whether this process has begun a segment
        self._mean_steps = 0.0  # of the nodes at their last barrier
        self._stopped_s: float | None = None  # when the node stopped for a barrier, if it has in this segment
        self._earliest_barrier_s = 0.0
        self._warnings: set[str] = set()

    def run_segment(self) -> bool:
        """Take the node's steps of a segment, then answer the other nodes until all have stopped."""
        driver = self._driver
        self._first_rank.run(self._begin_together)
        self._node.elapsed_s = self._first_rank.decide(self._node.elapsed_s)
        try:
            self._prepare_step()
            with self._follow_rows(), self._snapshot_within_steps():
                self._take_steps()
                self._serve()
        finally:
            self.elapsed_s = driver.now_s()
        if self._first_rank.decide(driver.is_evicted):
            return False
        self.elapsed_s = max([driver.quiet_s, *(snapshot.seconds for snapshot in self._kept.by_row.values())])
        if self._reporter.has_ended and not self._segments.is_requested():
            self._warn_once("the job's store is gone, so evaluations are delayed or skipped; training continues")
        return True

    def _begin_together(self) -> None:
        if not self._driver.is_evicted:
            self._begin_segment()
            with suppress(ExcludedNodeError, LostBarrierError):
                self._driver.gather({self._number: [0.0]})  # all clocks start together

    @contextmanager
    def _follow_rows(self) -> Iterator[None]:
        self._reporter.follow("rows", self._look_for_rows if self._node.ranks.is_first else None)
        try:
            yield
        finally:
            self._reporter.follow("rows", None)

    def finish_unmeasured(self) -> None:
        self._earliest_barrier_s = inf
        super().finish_unmeasured()

    def _prepare_step(self) -> None:
        """Rejoin, start a segment and take snapshots, as far as that is due before a step."""
        node = self._node
        if self._hosted.prepare(node):  # the node has rejoined, with a neighbor's progress
            self._segments.number = node.segment
            self._ended_s[self._number] = node.elapsed_s
        if not node.is_in_segment:
            # Only the run's end cuts a waiting step short; but it would do so at only some of a node's ranks.
            is_cut = self._segment_end_s == self._schedule.duration_s and node.ranks.size == 1
            node.start_segment(self._segment_end_s if is_cut else inf)
            self._has_begun = True
            self._stopped_s = None
            self._idle_snapshot = None
            self._seen_rows.clear()
            coordination = self._driver.coordination
            self._stop = AsynchronousStop(coordination, f"segment {node.segment}", node.round, slowest_first=True)
            # A node that has rejoined knows the others' row, and not their steps.
            known = max(int(self._mean_steps), self._row * self._schedule.evaluate_every)
            self._job_step = coordination.open_job_step(node.segment, known)
        self._take_due_snapshots()

    def _take_steps(self) -> None:
        node = self._node
        decide = self._first_rank.decide
        with suppress(TimeOverError):
            while decide(self._has_step(node, self._driver.now_s()) and not self._stop_for_barrier()):
                self._schedule.on_round(node.round)
                loss = self._hosted.run_step()
                self._record_step(self._number, loss, decide(self._driver.now_s()))  # the rate may follow this time
                self._job_step.add_step()
                self._prepare_step()

    def _serve(self) -> None:
        self._stop.report_stopped()
        if self._node.ranks.size > 1 and self._node.ranks.is_first and self._has_rows_left:
            self._idle_snapshot = self._copy_node()
        with suppress(ExcludedNodeError):
            self._hosted.replica.drain()

    def _stop_for_barrier(self) -> bool:
        """Request a barrier if there is a reason; return whether the node stops for one now."""
        if self._earliest_barrier_s == inf:
            return False
        now_s = self._driver.now_s()
        if self._wants_barrier(now_s):
            self._stop.request(self._node.round)
        if self._stop.is_due(self._node.round):
            self._stopped_s = now_s
        return self._stopped_s is not None

    def _wants_barrier(self, now_s: float) -> bool:
        if not self._kept.by_row or now_s < self._earliest_barrier_s:
            return False
        to_nearest_barrier_s = min(now_s - self._node.elapsed_s, self._segment_end_s - now_s)
        return self._kept.is_filling or to_nearest_barrier_s >= self._barrier_every_s

    def _look_for_rows(self) -> float:
        """In the reporter's thread, note when the job's steps reach a new row; return a tenth of a row's seconds."""
        if not self._has_rows_left:
            return inf
        if self.is_timed:  # the training thread sees these rows itself, but a request to meet may follow each
            return self._row_s / 10
        self._job_step.update()
        now_s = self._driver.now_s()
        if (row := self._find_due_row(self._job_step.steps, now_s)) > self._row:
            self._seen_rows.append((row, now_s))
        return now_s / (self._row + 1) / 10

    @contextmanager
    def _snapshot_within_steps(self) -> Iterator[None]:
        """Take the due snapshots after each gradient and each wait, within the context."""
        if self._node.ranks.size > 1:  # its ranks can gather the model only between steps
            yield
            return
        hosted = self._hosted
        gradient = hosted.gradient

        def compute(*arguments: Any) -> object:
            answer = gradient(*arguments)
            self._take_due_snapshots()
            return answer

        hosted.gradient = compute
        try:
            with self._driver.call_after_waits(self._take_due_snapshots):
                yield
        finally:
            hosted.gradient = gradient

    def _take_due_snapshots(self) -> None:
        now_s = self._driver.now_s()
        is_alone = self._node.peer.nodes == 1  # its reporter does not run
        if self._node.ranks.is_first and (self._seen_rows or self.is_timed or is_alone):
            self._take_snapshots(self._find_due_row(self._node.round if is_alone else 0, now_s), now_s)

    def _take_snapshots(self, due_row: int, now_s: float) -> None:
        """Take a snapshot for the new rows that the reporter has seen, and for those up to `due_row`."""
        seen = [self._seen_rows.popleft() for _ in range(len(self._seen_rows))]
        seconds = {}
        for last_row, seen_s in [*seen, (due_row, now_s)]:
            while self._row < last_row:
                self._row += 1
                seconds[self._row] = self._row * self._row_s if self.is_timed else min(seen_s, now_s)
        if self._node.ranks.size > 1 and self._idle_snapshot is None:  # it has gone on to the end of its step
            seconds = dict.fromkeys(seconds, now_s)
        if seconds:
            self._kept.add(seconds, self._copy_node)

    def _copy_node(self) -> ModelSnapshot:
        return self._idle_snapshot or self._evaluation.read_node(self._number, 0.0).copy()

    def _evaluate_due_rows(self, mean_steps: float, end_s: float) -> None:
        kept = self._kept
        due_row = self._find_due_row(mean_steps, self.elapsed_s)
        self._mean_steps = mean_steps
        if self._has_begun:  # a checkpoint's rows are evaluated already
            self._take_snapshots(due_row, self.elapsed_s)
        self._row = due_row
        waited_s = 0.0 if self._stopped_s is None else self.elapsed_s - self._stopped_s
        report = [min(kept.by_row, default=due_row + 1), kept.stride, waited_s]
        first_rows, strides, waits_s = self._gather_columns({self._number: report})
        mean_wait_s = fmean([wait_s for wait_s in waits_s if wait_s] or [0.0])
        self._earliest_barrier_s = self.elapsed_s + mean_wait_s / MAX_WAITING_SHARE
        if max(strides) > 1:
            key = "evaluate_every_s" if self.is_timed else "evaluate_every"
            self._warn_once(f"some evaluations are skipped, since nodes would have to wait for them; increase `{key}`")
        rows = range(int(min(first_rows)), due_row + 1)
        self._evaluate_kept([row for row in rows if row % max(strides) == 0], end_s)
        kept.clear()
        self._idle_snapshot = None

    def _evaluate_kept(self, rows: Sequence[int], end_s: float) -> None:
        """Evaluate rows, each over the nodes that have a snapshot for it; all processes call this together."""
        previous_round = 0
        for row in rows:
            snapshot = self._kept.by_row.pop(row, None)
            snapshots = {} if snapshot is None else {self._number: snapshot}
            moment = self._evaluation.gather_moment(snapshots)
            if moment is None or moment.seconds >= end_s:
                continue
            # Very short steps pass several rows, or reach the end, between two readings of the job's steps.
            if self.is_timed or previous_round < moment.round < self._schedule.rounds:
                self._evaluation.evaluate(snapshots, moment)
                previous_round = moment.round

    def _warn_once(self, text: str) -> None:
        if text not in self._warnings and self._number == self._driver.living_nodes[0]:
            log_event(WARNING, "not_measured", text)
        self._warnings.add(text)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        super().load_state_dict(state_dict)
        self._kept.clear()  # the other nodes may have evaluated these rows without this node
