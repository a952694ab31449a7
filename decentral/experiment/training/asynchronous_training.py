"""Tracks the progress of an asynchronous run and runs its segments, for `train_asynchronously`.

A segment is the part of a run between two checkpoints. A row is the number of an evaluation, that is, of a row of the
metrics; row 0 is the initial model. A timed run ends after `duration_s`, any other run after `rounds` steps of each
node.
"""

from collections.abc import Mapping
from contextlib import suppress
from math import ceil, inf
from typing import Any

from torch import Tensor

from decentral.errors import ExcludedNodeError, LostMeetingError
from decentral.experiment.training.deferred_evaluation import DeferredEvaluation
from decentral.experiment.training.hosted_nodes import HostedNodes
from decentral.experiment.training.loop import TrainingSchedule, check_finite
from decentral.experiment.training.segments import NodeProgress, SegmentPolicy, read_progress
from decentral.experiment.training.snapshot import Snapshot
from decentral.runtime.drivers.asynchronous import TimeOverError
from decentral.runtime.drivers.driver import AsynchronousRun, Driver, Simulator, Step
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.node import Node
from decentral.runtime.transport.frames import HEADER_BYTES


class AsynchronousTraining(AsynchronousRun):
    """The progress of an asynchronous run: the hosted nodes' steps, times and snapshots.

    A simulator steps the nodes itself, by calling the methods of `AsynchronousRun`. In a real process, `_run_on_rank`
    steps the one hosted node.
    """

    def __init__(
        self,
        hosted: HostedNodes,
        nodes: Mapping[int, Node],
        schedule: TrainingSchedule,
        evaluation: DeferredEvaluation,
        segments: SegmentPolicy,
    ) -> None:
        self._hosted = hosted
        self._nodes = nodes
        self._driver = hosted.driver
        self._schedule = schedule
        self._evaluation = evaluation
        self._segments = segments
        for node in nodes.values():
            node.shared["segment"] = self
        self._ended_s = dict.fromkeys(nodes, 0.0)  # by node, when its last step ended
        self._snapshots_taken = 0  # in a timed run, the row of the latest snapshots
        self._slowest_steps = 0  # steps of the slowest node at the last `synchronize`
        self._has_synchronized = False
        self._segment_steps = self._schedule.rounds  # the count of steps at which a node ends this segment
        self._segment_end_s = inf  # when this segment of a timed run ends
        self.round = 0  # about the nodes' mean number of steps; it names checkpoints

    @property
    def is_timed(self) -> bool:
        return self._schedule.duration_s is not None

    @property
    def _time_limit_s(self) -> float:
        """The time at which a waiting step is cut short; only the last segment of a timed run has such a limit."""
        duration_s = self._schedule.duration_s
        if duration_s is None or self._segment_end_s < duration_s:
            return inf
        return self._segment_end_s

    @property
    def is_over(self) -> bool:
        """Whether all nodes have taken their steps, or the time is over."""
        if self._schedule.duration_s is None:
            return self._slowest_steps >= self._schedule.rounds
        return self.elapsed_s >= self._schedule.duration_s

    @property
    def last_row(self) -> int:
        """The row of the final evaluation; it depends only on the schedule, so all processes agree on it."""
        if self._schedule.duration_s is None:
            return -(-self._schedule.rounds // self._schedule.evaluate_every)  # rounded up
        return ceil(self._schedule.duration_s / self._evaluation_interval_s() - 1e-9)

    def progress(self, node: int) -> NodeProgress:
        """Return the progress that a checkpoint saves of a node, in addition to the method's `State`."""
        evaluation = self._evaluation
        clock = (self.simulator_state or {}).get(node)
        steps = self._nodes[node].round
        loss = self._nodes[node].loss
        row = evaluation.last_rows[node]
        return NodeProgress(steps, self._ended_s[node], row, loss, evaluation.pending_snapshots(node), clock)

    def restore(self, saved: Mapping[int, Snapshot]) -> None:
        """Continue from the hosted nodes' snapshots, taken between two segments."""
        progress_by_node = {
            node: read_progress(snapshot, self._nodes[node].x.device) for node, snapshot in saved.items()
        }
        for node, progress in progress_by_node.items():
            self._nodes[node].round = progress.steps
            self._nodes[node].loss = progress.loss
            self._ended_s[node] = progress.ended_s
            # If the saved run was shorter, its final evaluation need not fall on a row of this run.
            keeps_row = self.is_timed or progress.steps >= self._schedule.rounds
            row = progress.row if keeps_row else progress.steps // self._schedule.evaluate_every
            self._evaluation.last_rows[node] = row
            self._evaluation.restore_snapshots(node, progress.kept)
        self._snapshots_taken = min(self._evaluation.last_rows.values())
        self.elapsed_s = max(snapshot.seconds for snapshot in saved.values())
        clocks = {node: progress.clock for node, progress in progress_by_node.items()}
        self.simulator_state = None if None in clocks.values() else clocks

    def synchronize(self, driver: Driver) -> None:
        """Gather all nodes' progress, and evaluate the rows that every node has reached.

        All processes call this together, between two segments.
        """
        evaluation = self._evaluation
        hosted_progress = {
            node: [
                float(self._nodes[node].round),
                self.elapsed_s,
                evaluation.find_first_row(node),
                evaluation.last_rows[node],
            ]
            for node in self._nodes
        }
        gathered = driver.gather(hosted_progress)
        steps, seconds, first_rows, rows = zip(*(gathered[node] for node in driver.living_nodes), strict=True)
        self.elapsed_s = max(seconds)
        self._slowest_steps = int(min(steps))
        self._has_synchronized = True
        mean_steps = round(sum(steps) / len(steps))
        # The mean falls when a fast node fails, but the round names checkpoints and must not go back.
        self.round = mean_steps if mean_steps >= self.round else self.round + 1
        if self.is_over and min(rows) < self.last_row:
            evaluation.take_snapshots(self.last_row, {node: self.ended_s(node) for node in self._nodes})
            rows = (self.last_row,)
        evaluation.evaluate_rows(int(min(*first_rows, self.last_row)), int(min(rows)))

    def run_segment(self) -> bool:
        """Run the next segment; return False if the others have ended it without the hosted node.

        Raises:
            ExcludedNodeError: no neighbor takes the hosted node back.
        """
        if not self._driver.is_left_out:
            self._begin_segment()
        if isinstance(self._driver, Simulator):
            self._driver.run_asynchronous(self)
        elif not self._run_on_rank(self._driver):
            return False
        if self.is_timed and not self._segments.is_requested():  # virtual time stands still while every node waits
            self.elapsed_s = max(self.elapsed_s, self._segment_end_s)
        return True

    def _begin_segment(self) -> None:
        """Set the end of the next segment, and resume the nodes."""
        every = self._segments.every
        every_s = self._segments.every_s
        schedule = self._schedule
        if schedule.duration_s is not None:
            self._segment_end_s = min(schedule.duration_s, inf if every_s is None else self.elapsed_s + every_s)
        else:
            next_checkpoint = schedule.rounds if every is None else every * (self._slowest_steps // every + 1)
            self._segment_steps = min(schedule.rounds, next_checkpoint)
        for node in self._nodes.values():
            node.elapsed_s = self.elapsed_s
            if self._has_synchronized:
                node.resume()

    def _run_on_rank(self, driver: Driver) -> bool:
        """Run a segment in a real process: take the node's steps, then answer other nodes until all have stopped.

        Return False if the other nodes have gone on without this node.
        """
        assert isinstance(driver, RankDriver)
        ((number, node),) = self._nodes.items()
        if not driver.is_left_out:
            with suppress(ExcludedNodeError, LostMeetingError):
                driver.gather({number: [0.0]})  # all clocks start together
        try:
            while self._prepare_step(node, driver):
                try:
                    self._schedule.on_round(node.round)
                    self._record_step(number, self._hosted.run_step(node), driver.now_s())
                except TimeOverError:
                    break
            self._take_due_snapshots(driver)
            with suppress(ExcludedNodeError):
                node.drain()
        finally:
            self.elapsed_s = driver.now_s()
        return not driver.is_left_out

    def _prepare_step(self, node: Node, driver: RankDriver) -> bool:
        """Rejoin and take snapshots as needed before a step; return whether the node has a step left in the segment."""
        if node.prepare():  # the node has come back, with a neighbor's progress
            self._segments.number = node.segment
            self._ended_s[node.peer.node] = node.elapsed_s
        if not node.is_in_segment:
            node.start_segment(self._time_limit_s)
        self._take_due_snapshots(driver)
        return self._has_step(node, driver.now_s())

    def _take_due_snapshots(self, driver: RankDriver) -> None:
        while (now_s := driver.now_s()) >= self.next_snapshot_s():
            self.snapshot_models(now_s)

    def state_dict(self) -> dict[str, Any]:
        """Return the progress that is handed over to a neighbor which comes back in the middle of a segment."""
        row = min(self._evaluation.last_rows.values(), default=0)  # a new process has no rows yet
        return {"round": self.round, "row": row, "last_step": self._segment_steps, "end_s": self._segment_end_s}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Take over a neighbor's progress, as its `state_dict` returned it, when the hosted node comes back."""
        self.round = state_dict["round"]
        self._snapshots_taken = state_dict["row"]
        self._segment_steps = state_dict["last_step"]
        self._segment_end_s = state_dict["end_s"]
        self._evaluation.restart(self._driver.hosted_nodes[0], state_dict["row"])

    def finish_unmeasured(self) -> None:
        """Take all remaining steps without checkpoints or evaluations; for nodes that can no longer meet."""
        self._segments = SegmentPolicy()
        with suppress(LostMeetingError):
            self.run_segment()

    def ended_s(self, node: int) -> float:
        """Return when a node's last step ended, or the end of a timed run."""
        return max(self._ended_s[node], self._schedule.duration_s or 0.0)

    def _has_step(self, node: Node, now_s: float) -> bool:
        """Whether a node takes another step: the segment is not over, and no early end of it is requested."""
        is_over = now_s >= self._segment_end_s if self.is_timed else node.round >= self._segment_steps
        return not is_over and not self._segments.is_requested()

    def begin_step(self, node: int, now_s: float) -> Step | None:
        self._nodes[node].prepare()
        if not self._has_step(self._nodes[node], now_s):
            return None
        self._schedule.on_round(self._nodes[node].round)
        return self._nodes[node].next_step()

    def end_step(self, node: int, loss: Tensor, now_s: float) -> None:
        self._nodes[node].end_step(loss)
        self._record_step(node, loss, now_s)

    def _record_step(self, node: int, loss: Tensor, now_s: float) -> None:
        """Check the loss of a finished step, note its time, and take the node's snapshot if its step count is due."""
        steps = self._nodes[node].round
        check_finite({node: loss}, steps - 1)
        self._ended_s[node] = now_s
        self._schedule.on_time(now_s)
        row, remainder = divmod(steps, self._schedule.evaluate_every)
        if not self.is_timed and remainder == 0 and row < self.last_row:
            self._evaluation.take_snapshot(row, node, now_s)

    def serve(self, node: int) -> Step:
        return self._nodes[node].serve()

    def next_snapshot_s(self) -> float:
        if self._schedule.duration_s is None or self._snapshots_taken + 1 >= self.last_row:
            return inf
        return (self._snapshots_taken + 1) * self._evaluation_interval_s()

    def snapshot_models(self, now_s: float) -> None:
        self._snapshots_taken += 1
        self._evaluation.take_snapshots(self._snapshots_taken, dict.fromkeys(self._nodes, now_s))

    def rejoin(self, node: int, now_s: float) -> tuple[list[int], int] | None:  # noqa: ARG002
        """Give a simulated node that was down the model of the neighbor with the most steps, if it has a neighbor."""
        neighbors = sorted(self._nodes[node].peer.row().sources, key=lambda source: -self._nodes[source].round)
        if not neighbors:
            return None
        if node in self._driver.lost_neighbors:  # its neighbors have forgotten it
            self._nodes[node].reset()
        x = self._nodes[node].x.copy_(self._nodes[neighbors[0]].x)
        self._nodes[node].algorithm.follow_jump(self._nodes[node].state)
        return neighbors, HEADER_BYTES + x.nbytes

    def _evaluation_interval_s(self) -> float:
        """Return the seconds between two evaluations of a timed run; by default a twentieth of the run."""
        assert self._schedule.duration_s is not None
        return self._schedule.evaluate_every_s or self._schedule.duration_s / 20
