"""The state of an asynchronous run: steps, segments and snapshots of the hosted nodes."""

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
    """The state of an asynchronous run: the hosted nodes' steps, times and snapshots."""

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
        self._pace = schedule
        self._evaluation = evaluation
        self._segments = segments
        for node in nodes.values():
            node.shared["segment"] = self
        self._ended_s = dict.fromkeys(nodes, 0.0)
        self._snapshots_taken = 0
        self._least = 0  # steps of the slowest node
        self._has_synchronized = False
        self._segment_steps = self._pace.rounds
        self._segment_end_s = inf
        self.round = 0

    @property
    def is_timed(self) -> bool:
        return self._pace.duration_s is not None

    @property
    def _time_limit_s(self) -> float:
        return (
            inf if self._pace.duration_s is None or self._segment_end_s < self._pace.duration_s else self._segment_end_s
        )

    @property
    def is_over(self) -> bool:
        """Whether all nodes have taken their steps, or the time is over."""
        if self._pace.duration_s is None:
            return self._least >= self._pace.rounds
        return self.elapsed_s >= self._pace.duration_s

    @property
    def last_row(self) -> int:
        """Row of the evaluation after the run: the same in all processes, whatever their nodes have done."""
        if self._pace.duration_s is None:
            return -(-self._pace.rounds // self._pace.evaluate_every)
        return ceil(self._pace.duration_s / self._evaluation_interval_s() - 1e-9)

    def progress(self, node: int) -> NodeProgress:
        """Return what a node carries to the next segment beside its State."""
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
            # The final row of a shorter run, at its last step, need not be a row of this one.
            ended = self.is_timed or progress.steps >= self._pace.rounds
            self._evaluation.last_rows[node] = progress.row if ended else progress.steps // self._pace.evaluate_every
            self._evaluation.restore_snapshots(node, progress.kept)
        self._snapshots_taken = min(self._evaluation.last_rows.values())
        self.elapsed_s = max(snapshot.seconds for snapshot in saved.values())
        clocks = {node: progress.clock for node, progress in progress_by_node.items()}
        self.simulator_state = None if None in clocks.values() else clocks

    def synchronize(self, driver: Driver) -> None:
        """Gather the progress of all nodes between two segments, and evaluate the rows that all have snapshots of."""
        evaluation = self._evaluation
        own = {
            node: [
                float(self._nodes[node].round),
                self.elapsed_s,
                evaluation.find_first_row(node),
                evaluation.last_rows[node],
            ]
            for node in self._nodes
        }
        gathered = driver.gather(own)
        steps, seconds, first_rows, rows = zip(*(gathered[node] for node in driver.living_nodes), strict=True)
        self.elapsed_s = max(seconds)
        self._least = int(min(steps))
        self._has_synchronized = True
        mean = round(sum(steps) / len(steps))
        self.round = mean if mean >= self.round else self.round + 1  # it names checkpoints; a fast node may fail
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
        schedule = self._pace
        if schedule.duration_s is not None:
            self._segment_end_s = min(schedule.duration_s, inf if every_s is None else self.elapsed_s + every_s)
        else:
            self._segment_steps = min(
                schedule.rounds, schedule.rounds if every is None else every * (self._least // every + 1)
            )
        for node in self._nodes.values():
            node.elapsed_s = self.elapsed_s
            if self._has_synchronized:
                node.resume()

    def _run_on_rank(self, driver: Driver) -> bool:
        """Take the hosted node's steps of a segment, then serve the others; return False if they have left it out."""
        assert isinstance(driver, RankDriver)
        ((number, node),) = self._nodes.items()
        if not driver.is_left_out:
            with suppress(ExcludedNodeError, LostMeetingError):
                driver.gather({number: [0.0]})  # all clocks start together
        try:
            while self._prepare_step(node, driver):
                try:
                    self._pace.on_round(node.round)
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
        """Do what is due between two steps of a real process; return whether its node has another in this segment."""
        if node.prepare():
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
        """Return what a node that comes back in the middle of a segment takes from the hosted one beside the model."""
        row = min(self._evaluation.last_rows.values(), default=0)  # a new process has none
        return {"round": self.round, "row": row, "last_step": self._segment_steps, "end_s": self._segment_end_s}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue the hosted node from where its neighbor is."""
        self.round = state_dict["round"]
        self._snapshots_taken = state_dict["row"]
        self._segment_steps = state_dict["last_step"]
        self._segment_end_s = state_dict["end_s"]
        self._evaluation.restart(self._driver.hosted_nodes[0], state_dict["row"])

    def finish_unmeasured(self) -> None:
        """Make all remaining steps in one segment, since nodes can no longer agree on the end of one."""
        self._segments = SegmentPolicy()
        with suppress(LostMeetingError):
            self.run_segment()

    def ended_s(self, node: int) -> float:
        """Return when a node's last step ended, or the end of a timed run."""
        return max(self._ended_s[node], self._pace.duration_s or 0.0)

    def _has_step(self, node: Node, now_s: float) -> bool:
        is_over = now_s >= self._segment_end_s if self.is_timed else node.round >= self._segment_steps
        return not is_over and not self._segments.is_requested()

    def begin_step(self, node: int, now_s: float) -> Step | None:
        self._nodes[node].prepare()
        if not self._has_step(self._nodes[node], now_s):
            return None
        self._pace.on_round(self._nodes[node].round)
        return self._nodes[node].next_step()

    def end_step(self, node: int, loss: Tensor, now_s: float) -> None:
        self._nodes[node].end_step(loss)
        self._record_step(node, loss, now_s)

    def _record_step(self, node: int, loss: Tensor, now_s: float) -> None:
        steps = self._nodes[node].round
        check_finite({node: loss}, steps - 1)
        self._ended_s[node] = now_s
        self._pace.on_time(now_s)
        row, rest = divmod(steps, self._pace.evaluate_every)
        if not self.is_timed and not rest and row < self.last_row:
            self._evaluation.take_snapshot(row, node, now_s)

    def serve(self, node: int) -> Step:
        return self._nodes[node].serve()

    def next_snapshot_s(self) -> float:
        if self._pace.duration_s is None or self._snapshots_taken + 1 >= self.last_row:
            return inf
        return (self._snapshots_taken + 1) * self._evaluation_interval_s()

    def snapshot_models(self, now_s: float) -> None:
        self._snapshots_taken += 1
        self._evaluation.take_snapshots(self._snapshots_taken, dict.fromkeys(self._nodes, now_s))

    def rejoin(self, node: int, now_s: float) -> tuple[int, int] | None:  # noqa: ARG002
        sources = self._nodes[node].peer.row().sources
        if not sources:
            return None
        neighbor = max(sources, key=lambda source: self._nodes[source].round)
        if node in self._driver.lost_neighbors:  # its neighbors have forgotten it
            self._nodes[node].reset()
        x = self._nodes[node].x.copy_(self._nodes[neighbor].x)
        self._nodes[node].algorithm.follow_jump(self._nodes[node].state)
        return neighbor, HEADER_BYTES + x.nbytes

    def _evaluation_interval_s(self) -> float:
        assert self._pace.duration_s is not None
        return self._pace.evaluate_every_s or self._pace.duration_s / 20
