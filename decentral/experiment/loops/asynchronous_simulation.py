"""Runs the segments of an asynchronous run in a simulator.

The simulator hosts all nodes, and its time stands still while they are evaluated. So a row is evaluated when it is due,
and no model is copied.
"""

from math import inf

from torch import Tensor

from decentral.experiment.loops.asynchronous_training import AsynchronousTraining
from decentral.runtime.drivers.driver import AsynchronousRun, Simulator, Step
from decentral.runtime.transport.frames import HEADER_BYTES


class SimulatedTraining(AsynchronousTraining, AsynchronousRun):
    """An asynchronous run whose nodes a simulator steps, by calling the methods of `AsynchronousRun`."""

    _driver: Simulator
    _total_steps = 0  # of all nodes

    def run_segment(self) -> bool:
        self._segment_end_s = 0.0  # as after resuming, so that a signal's checkpoint leads to the same run either way
        self._begin_segment()
        self._total_steps = sum(node.round for node in self._nodes.values())
        self._driver.run_asynchronous(self)
        if self.is_timed and not self._segments.is_requested():  # virtual time stands still while every node waits
            self.elapsed_s = max(self.elapsed_s, self._segment_end_s)
        return True

    def _evaluate_due_rows(self, mean_steps: float, end_s: float) -> None:  # noqa: ARG002
        if not self.is_timed:  # if a resumed run was shorter, its final evaluation need not fall on a row of this run
            self._row = self._find_due_row(mean_steps, self.elapsed_s)

    def begin_step(self, node: int, now_s: float) -> Step | None:
        self._nodes[node].prepare()
        if not self._has_step(self._nodes[node], now_s):
            return None
        self._schedule.on_round(self._nodes[node].round)
        return self._nodes[node].next_step()

    def end_step(self, node: int, loss: Tensor, now_s: float) -> None:
        self._nodes[node].end_step(loss)
        self._record_step(node, loss, now_s)
        self._total_steps += 1
        if not self.is_timed and self._find_due_row(self._total_steps / len(self._nodes), now_s) > self._row:
            self.snapshot_models(now_s)

    def serve(self, node: int) -> Step:
        return self._nodes[node].serve()

    def next_snapshot_s(self) -> float:
        return (self._row + 1) * self._row_s if self.is_timed and self._has_rows_left else inf

    def snapshot_models(self, now_s: float) -> None:
        self._row += 1
        self._evaluation.evaluate_now(dict.fromkeys(self._nodes, now_s))

    def rejoin(self, node: int, now_s: float) -> tuple[list[int], int] | None:  # noqa: ARG002
        """Give a simulated node that was down the model of the neighbor with the most steps, if it has a neighbor."""
        neighbors = sorted(self._nodes[node].peer.row().sources, key=lambda source: -self._nodes[source].round)
        if not neighbors:
            return None
        x = self._nodes[node].x.copy_(self._nodes[neighbors[0]].x)
        self._nodes[node].algorithm.follow_jump(self._nodes[node].state)
        return neighbors, HEADER_BYTES + x.nbytes
