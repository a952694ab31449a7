"""Runs the segments of an asynchronous run in a real process, which hosts one node.

An evaluation needs all nodes, so when a row is due the node only copies its model (`kept_snapshots.py`). It looks for
due rows at the end of each gradient and each wait, before the method uses the result. So even a slow node's copy shows
the model as it was at the row's time. The copies are evaluated at the segment's end (`coordination/evaluations.py`).

All ranks of a node run the segments. The first alone reads the board, copies the model, and decides by its clock.
"""

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from logging import WARNING
from math import inf
from statistics import fmean
from typing import Any

from decentral.errors import ExcludedNodeError, LostMeetingError
from decentral.experiment.training.asynchronous_evaluation import AsynchronousEvaluation, ModelSnapshot
from decentral.experiment.training.asynchronous_training import AsynchronousTraining
from decentral.experiment.training.hosted_rank import HostedRank
from decentral.experiment.training.kept_snapshots import KeptSnapshots
from decentral.experiment.training.loop import TrainingSchedule
from decentral.experiment.training.segments import SegmentPolicy
from decentral.runtime.coordination import evaluations
from decentral.runtime.coordination.evaluations import Board, Post
from decentral.runtime.drivers.asynchronous import TimeOverError
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.events import log_event

LEAST_PAUSE_S = 5e-3
"""Seconds between two readings of the board, at least; with more than eight nodes, longer in proportion."""


class RankTraining(AsynchronousTraining):
    """An asynchronous run in a real process.

    Args:
        board: tells this node the others' steps, and whether they are ready to meet.
        model_bytes: the size of the node's whole model.
    """

    _driver: RankDriver
    _hosted: HostedRank

    def __init__(
        self,
        evaluation: AsynchronousEvaluation,
        schedule: TrainingSchedule,
        segments: SegmentPolicy,
        board: Board,
        model_bytes: int,
    ) -> None:
        super().__init__(evaluation, schedule, segments)
        ((self._number, self._node),) = self._nodes.items()
        self._first_rank = self._hosted.first_rank
        self._board = board
        self._kept = KeptSnapshots(model_bytes)
        self._seen_rows: deque[tuple[int, float]] = deque()  # rows that the board's thread has found due, and when
        self._idle_snapshot: ModelSnapshot | None = None  # stands for a node of several ranks while it serves
        self._began_steps: int | None = None  # the node's steps when the segment began; None before the first
        self._stopped_s: float | None = None  # when the node stopped for a meeting, if it has in this segment
        self._earliest_meeting_s = 0.0
        self._warnings: set[str] = set()

    def run_segment(self) -> bool:
        """Take the node's steps of a segment, then answer the other nodes until all have stopped."""
        driver = self._driver
        self._first_rank.run(self._begin_together)
        self._node.elapsed_s = self._first_rank.decide(self._node.elapsed_s)
        try:
            self._prepare_step()
            with self._follow_board(), self._snapshot_within_steps():
                self._take_steps()
                self._serve()
        finally:
            self.elapsed_s = driver.now_s()
        if self._first_rank.decide(driver.is_left_out):
            return False
        self.elapsed_s = max([driver.quiet_s, *(snapshot.seconds for snapshot in self._kept.by_row.values())])
        if self._board.is_lost and not self._segments.is_requested():
            self._warn_once("the job's store is gone, so evaluations come late or are left out; training goes on")
        return True

    def _begin_together(self) -> None:
        if not self._driver.is_left_out:
            self._begin_segment()
            with suppress(ExcludedNodeError, LostMeetingError):
                self._driver.gather({self._number: [0.0]})  # all clocks start together

    def _follow_board(self) -> AbstractContextManager[None]:
        return self._board.follow(self._see_posts, self._choose_pause_s) if self._node.ranks.is_first else nullcontext()

    def finish_unmeasured(self) -> None:
        self._earliest_meeting_s = inf
        super().finish_unmeasured()

    def _prepare_step(self) -> None:
        """Rejoin, start a segment and take snapshots, as far as that is due before a step."""
        node = self._node
        if self._hosted.prepare(node):  # the node has come back, with a neighbor's progress
            self._segments.number = node.segment
            self._ended_s[self._number] = node.elapsed_s
        if not node.is_in_segment:
            # Only the run's end cuts a waiting step short; but it would do so at only some of a node's ranks.
            is_cut = self._segment_end_s == self._schedule.duration_s and node.ranks.size == 1
            node.start_segment(self._segment_end_s if is_cut else inf)
            self._began_steps = node.round
            self._stopped_s = None
            self._idle_snapshot = None
            self._seen_rows.clear()
            self._board.own = Post(node.segment)
        if not self.is_timed:
            self._board.own = self._board.own._replace(steps=node.round)
        self._take_due_snapshots()

    def _take_steps(self) -> None:
        node = self._node
        decide = self._first_rank.decide
        with suppress(TimeOverError):
            while decide(self._has_step(node, self._driver.now_s()) and not self._stop_for_meeting()):
                self._schedule.on_round(node.round)
                loss = self._hosted.run_step()
                self._record_step(self._number, loss, decide(self._driver.now_s()))  # the rate may follow this time
                self._prepare_step()

    def _serve(self) -> None:
        self._board.announce(self._board.own._replace(has_stopped=True))
        if self._node.ranks.size > 1 and self._node.ranks.is_first and self._has_rows_left:
            self._idle_snapshot = self._copy_node()
        with suppress(ExcludedNodeError):
            self._hosted.replica.drain()

    def _stop_for_meeting(self) -> bool:
        """Call a meeting or answer a call, if there is a reason; return whether the node stops for it now."""
        board = self._board
        others = board.others
        if others is None or self._earliest_meeting_s == inf:
            return False
        now_s = self._driver.now_s()
        if board.own.step_s is None and (
            evaluations.is_called(board.own.segment, others) or self._wants_meeting(now_s)
        ):
            steps = max(self._node.round - (self._began_steps or 0), 1)
            board.announce(board.own._replace(step_s=(now_s - self._node.elapsed_s) / steps))
        if evaluations.may_stop(board.own, others):
            self._stopped_s = now_s
        return self._stopped_s is not None

    def _wants_meeting(self, now_s: float) -> bool:
        if not self._kept.by_row or now_s < self._earliest_meeting_s:
            return False
        to_nearest_meeting_s = min(now_s - self._node.elapsed_s, self._segment_end_s - now_s)
        return self._kept.is_filling or to_nearest_meeting_s >= self._board.every_s

    def _choose_pause_s(self) -> float:
        """Return the seconds until the board is read again: a tenth of those between rows, less before a meeting."""
        now_s = self._driver.now_s()
        row_s = self._row_s if self.is_timed else now_s / (self._row + 1)
        pause_s = row_s / 10 if self._has_rows_left else inf
        own = self._board.own
        if evaluations.is_called(own.segment, [own, *(self._board.others or ())]):
            pause_s = min(pause_s, (now_s - self._node.elapsed_s) / 500)
        return max(min(pause_s, 1.0), LEAST_PAUSE_S * max(self._node.peer.nodes / 8, 1))

    def _see_posts(self, posts: Sequence[Post]) -> None:
        """Note the time if the nodes' steps have reached a new row; called by the board's thread."""
        now_s = self._driver.now_s()
        row = self._find_due_row(fmean(post.steps for post in posts), now_s)
        if not self.is_timed and row > self._row:
            self._seen_rows.append((row, now_s))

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
        if self._node.ranks.is_first and (self._seen_rows or self.is_timed):
            self._take_snapshots(self._find_due_row(0, now_s), now_s)

    def _take_snapshots(self, due_row: int, now_s: float) -> None:
        """Take a snapshot for the new rows that the board has shown, and for those up to `due_row`."""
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
        if self._began_steps is not None:  # a checkpoint's rows are evaluated already
            self._take_snapshots(due_row, self.elapsed_s)
        self._row = due_row
        waited_s = 0.0 if self._stopped_s is None else self.elapsed_s - self._stopped_s
        report = [min(kept.by_row, default=due_row + 1), kept.stride, waited_s]
        first_rows, strides, waits_s = self._gather_columns({self._number: report})
        mean_wait_s = fmean([wait_s for wait_s in waits_s if wait_s] or [0.0])
        self._earliest_meeting_s = self.elapsed_s + mean_wait_s / evaluations.MAX_WAITING_SHARE
        if max(strides) > 1:
            key = "evaluate_every_s" if self.is_timed else "evaluate_every"
            self._warn_once(f"some evaluations are left out, since nodes would have to wait for them; raise `{key}`")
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
            # Very short steps pass several rows, or reach the end, between two readings of the board.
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
