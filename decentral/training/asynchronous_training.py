"""The state of an asynchronous run, as a driver advances it: steps, segments and snapshots of the hosted nodes."""

from collections.abc import Mapping
from contextlib import suppress
from math import ceil, inf

from torch import Tensor

from decentral.drivers.driver import AsynchronousRun, Driver, Step
from decentral.errors import LostMeetingError
from decentral.interface.algorithm import State
from decentral.training.deferred_evaluation import DeferredEvaluation
from decentral.training.loop import HostedNodes, TrainingSchedule, check_finite, restart_node
from decentral.training.segments import NodeProgress, SegmentPolicy, SegmentProgress, read_progress
from decentral.training.snapshot import Snapshot, capture
from decentral.training.state_serialization import unpack
from decentral.training.step_checks import check_step
from decentral.transport.frames import HEADER_BYTES


class AsynchronousTraining(AsynchronousRun):
    """The state of an asynchronous run: the hosted nodes' steps, times and snapshots."""

    def __init__(
        self,
        nodes: HostedNodes,
        start: Tensor,
        states: dict[int, State],
        schedule: TrainingSchedule,
        evaluation: DeferredEvaluation,
        segments: SegmentPolicy,
    ) -> None:
        self._algorithm, self._peers, self._objectives = nodes.algorithm, nodes.peers, nodes.objectives
        self._nodes, self._driver, self._start, self._states = nodes, nodes.driver, start, states
        for node, lost in nodes.driver.lost_neighbors.items():
            nodes.peers[node].lost = lost
        self._pace, self._evaluation, self._segments = schedule, evaluation, segments
        self._steps = evaluation.steps
        self._steps.update(dict.fromkeys(states, 0))
        self._models = {node: state.x for node, state in states.items()}
        self._ended_s = dict.fromkeys(states, 0.0)
        self._snapshots_taken = 0
        self._least = 0  # steps of the slowest node
        self._has_synchronized = False
        self._segment_steps, self._segment_end_s = self._pace.rounds, inf
        self.round = 0

    @property
    def is_timed(self) -> bool:
        return self._pace.duration_s is not None

    @property
    def time_limit_s(self) -> float:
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
        evaluation, clock = self._evaluation, (self.simulator_state or {}).get(node)
        row, loss = evaluation.last_rows[node], evaluation.losses.get(node)
        return NodeProgress(
            self._steps[node], self._ended_s[node], row, loss, evaluation.pending_snapshots(node), clock
        )

    def restore(self, saved: Mapping[int, Snapshot]) -> None:
        """Continue from the hosted nodes' snapshots, taken between two segments."""
        progress_by_node = {
            node: read_progress(snapshot, self._states[node].x.device) for node, snapshot in saved.items()
        }
        for node, progress in progress_by_node.items():
            self._steps[node], self._ended_s[node] = progress.steps, progress.ended_s
            # The final row of a shorter run, at its last step, need not be a row of this one.
            ended = self.is_timed or progress.steps >= self._pace.rounds
            self._evaluation.last_rows[node] = progress.row if ended else progress.steps // self._pace.evaluate_every
            self._evaluation.restore_snapshots(node, progress.kept)
            if progress.loss is not None:
                self._evaluation.losses[node] = progress.loss
        self._snapshots_taken = min(self._evaluation.last_rows.values())
        self.elapsed_s = max(snapshot.seconds for snapshot in saved.values())
        clocks = {node: progress.clock for node, progress in progress_by_node.items()}
        self.simulator_state = None if None in clocks.values() else clocks

    def synchronize(self, driver: Driver) -> None:
        """Gather the progress of all nodes between two segments, and evaluate the rows that all have snapshots of."""
        evaluation = self._evaluation
        own = {
            node: [
                float(self._steps[node]),
                self.elapsed_s,
                evaluation.find_first_row(node),
                evaluation.last_rows[node],
            ]
            for node in self._states
        }
        gathered = driver.gather(own)
        steps, seconds, first_rows, rows = zip(*(gathered[node] for node in driver.living_nodes), strict=True)
        self.elapsed_s, self._least, self._has_synchronized = max(seconds), int(min(steps)), True
        mean = round(sum(steps) / len(steps))
        self.round = mean if mean >= self.round else self.round + 1  # it names checkpoints; a fast node may fail
        if self.is_over and min(rows) < self.last_row:
            evaluation.take_snapshots(self.last_row, {node: self.ended_s(node) for node in self._states})
            rows = (self.last_row,)
        evaluation.evaluate_rows(int(min(*first_rows, self.last_row)), int(min(rows)))

    def begin_segment(self) -> None:
        """Set the end of the next segment, and resume the nodes."""
        every, every_s, schedule = self._segments.every, self._segments.every_s, self._pace
        if schedule.duration_s is not None:
            self._segment_end_s = min(schedule.duration_s, inf if every_s is None else self.elapsed_s + every_s)
        else:
            self._segment_steps = min(
                schedule.rounds, schedule.rounds if every is None else every * (self._least // every + 1)
            )
        for node, state in self._states.items() if self._has_synchronized else ():
            self._peers[node].round = self._steps[node]
            self._algorithm.resume(state, self._peers[node])

    def end_segment(self) -> None:
        """Advance the clock to the segment's end: in a simulator, time stands still while every node waits."""
        if self.is_timed and not self._segments.is_requested():
            self.elapsed_s = max(self.elapsed_s, self._segment_end_s)

    @property
    def segment(self) -> int:
        return self._segments.number

    def serialize_node(self, node: int, now_s: float) -> bytes:
        row = self._evaluation.last_rows[node]
        progress = SegmentProgress(self._steps[node], row, self._segment_steps, self._segment_end_s)
        return capture(self._states[node], self._objectives[node], self.round, now_s, 0, progress).to_bytes()

    def come_back(self) -> None:
        """Continue the hosted node, which the others have gone on without, from where a neighbor is.

        Raises:
            ExcludedNodeError: no neighbor takes it back.
        """
        (node,) = self._states
        back = self._driver.rejoin(self.segment, 0, bytes)
        assert back is not None
        assert back.snapshot is not None
        snapshot = Snapshot.from_bytes(back.snapshot)
        progress: SegmentProgress = unpack(snapshot.progress, snapshot.tensors, None)
        self.elapsed_s = self._ended_s[node] = restart_node(self._nodes, self._states, self._start, snapshot)
        self._segments.number, self.round, self._steps[node] = back.round, snapshot.round, progress.steps
        self._segment_steps, self._segment_end_s = progress.last_step, progress.end_s
        self._snapshots_taken = progress.row
        self._evaluation.restart(node, progress.row)

    def finish_without_store(self) -> None:
        """Make all remaining steps in one segment, since nodes can no longer agree on the end of one."""
        self._segments = SegmentPolicy()
        self.begin_segment()
        with suppress(LostMeetingError):
            self._driver.run_asynchronous(self)

    def ended_s(self, node: int) -> float:
        """Return when a node's last step ended, or the end of a timed run."""
        return max(self._ended_s[node], self._pace.duration_s or 0.0)

    def count_steps(self, node: int) -> int:
        return self._steps[node]

    def begin_step(self, node: int, now_s: float) -> Step | None:
        self._forget_lost(node)
        step = self._steps[node]
        if (
            now_s >= self._segment_end_s if self.is_timed else step >= self._segment_steps
        ) or self._segments.is_requested():
            return None
        self._pace.on_round(step)
        return self._nodes.begin_step(node, self._states[node], step)

    def end_step(self, node: int, loss: Tensor, now_s: float) -> None:
        check_step(self._algorithm, self._states, self._models, {node: loss})
        check_finite({node: loss}, self._steps[node])
        self._steps[node] += 1
        self._ended_s[node] = now_s
        self._evaluation.losses[node] = loss
        row, rest = divmod(self._steps[node], self._pace.evaluate_every)
        if not self.is_timed and not rest and row < self.last_row:
            self._evaluation.take_snapshot(row, node, now_s)

    def _forget_lost(self, node: int) -> None:
        for neighbor in self._driver.take_losses(node):
            self._algorithm.forget(self._states[node], neighbor)

    def serve(self, node: int) -> Step:
        self._forget_lost(node)
        return self._algorithm.serve(self._states[node], self._peers[node])

    def next_snapshot_s(self) -> float:
        if self._pace.duration_s is None or self._snapshots_taken + 1 >= self.last_row:
            return inf
        return (self._snapshots_taken + 1) * self._evaluation_interval_s()

    def snapshot_models(self, now_s: float) -> None:
        self._snapshots_taken += 1
        self._evaluation.take_snapshots(self._snapshots_taken, dict.fromkeys(self._states, now_s))

    def rejoin(self, node: int, now_s: float) -> tuple[int, int] | None:  # noqa: ARG002
        sources = self._peers[node].row().sources
        if not sources:
            return None
        neighbor = max(sources, key=self._steps.__getitem__)
        if node in self._driver.lost_neighbors:  # its neighbors have forgotten it
            self._states[node] = self._algorithm.init(self._models[node].copy_(self._start), self._peers[node])
        x = self._states[node].x.copy_(self._states[neighbor].x)
        return neighbor, HEADER_BYTES + x.nbytes

    def _evaluation_interval_s(self) -> float:
        assert self._pace.duration_s is not None
        return self._pace.evaluate_every_s or self._pace.duration_s / 20
