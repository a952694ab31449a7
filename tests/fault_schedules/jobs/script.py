"""The script of a job's rank: it loads, trains in loops, saves, averages and exits, as under `decentral.wrap`.

The decisions are those of the real parts. The order in which a script calls them is imitated here.
"""

from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from decentral.errors import ExcludedNodeError
from decentral.interface.peer import Block, Peer
from decentral.runtime.coordination.job_step import JobStep
from decentral.runtime.coordination.loop_end import LoopEnd, Reason
from decentral.runtime.coordination.meeting import Place
from decentral.runtime.coordination.reports import Position
from decentral.runtime.survival.protocol.notices import Standing
from tests.fault_schedules.jobs.schedule import LOOP_STEPS, LOOPS, PATIENCE_S, SIZE, TIMEOUT_S
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.process import Comeback, Script
from tests.fault_schedules.simulation.trainer import Trainer

if TYPE_CHECKING:
    from tests.fault_schedules.jobs.run import Job

_LAYOUT = (Block("weight", (SIZE,), 0),)


@dataclass
class Progress:
    """Where a node's training is. `origin` is the step of the checkpoint from which its model descends."""

    loop: int
    step: int
    origin: int


class Rank(Trainer):
    """A process with its script.

    Attributes:
        companions: the nodes with which it has last stepped or averaged; empty if they have done so without it.
    """

    network: "Job"

    def __init__(self, job: "Job", host: Host, progress: Progress) -> None:
        rows = cache(partial(job.topology.row, host.number))
        peer = Peer(host.number, job.topology.nodes, rows, _LAYOUT, survives=True)
        super().__init__(host, job.algorithm, torch.zeros(SIZE, dtype=torch.float64), peer)
        self.progress = progress
        self.companions: tuple[int, ...] = ()
        self._has_just_returned = False  # and has not stepped since
        self._keeps_average = False  # since the node that was to save the last one has died meanwhile

    def spend_gradient_time(self) -> Script[None]:
        self._has_just_returned = False
        yield from self.network.enter(self, "step")

    def compute_gradient(self, x: Tensor) -> Tensor:
        return x - self.number

    def is_further(self, other: Any) -> bool:
        return self.progress.loop > other.progress.loop

    def hand_over(self) -> Any:
        return super().hand_over(), replace(self.progress)

    def take_over(self, comeback: Comeback) -> None:
        state, progress = comeback.state or (None, self.progress)
        if progress.loop < self.progress.loop:
            self.membership.leave("its script is ahead")
            raise ExcludedNodeError("a script cannot go back to an earlier loop")
        self.progress = progress
        self._has_just_returned = True
        super().take_over(comeback._replace(state=state))

    def prepare(self) -> Script[bool]:
        has_returned = yield from super().prepare()
        self.companions = self.membership.find_cohort()
        return has_returned

    def run_script(self, *, returns: bool) -> Script[bool]:
        """Run the script to its end, and return whether it has ended as a part of the job; raises ExcludedNodeError."""
        if returns:
            self.learn_of_others()
        yield from self.network.enter(self, "load")
        yield from self._agree_on_start(returns=returns)
        while self.progress.loop < LOOPS:
            self.report.position = Position(self.progress.loop + 1)
            yield from self._train_streams() if self.node.algorithm.is_asynchronous else self._train_rounds()
            yield from self._save()
            yield from self._average()
            self.progress.loop += 1
        yield from self.network.enter(self, "exit")
        if stands_for_job := (yield from self.await_decision(self._stands_for_job)):
            self.quorum.report_finished(self.companions)
            if self._keeps_average:
                self.network.see_saver(self)
        yield from self.meet(Place("end", "shutdown", TIMEOUT_S, self.report.position, is_repeated=True))
        if not self.membership.is_left_out and self.membership.policy.standing.is_job:
            self.host.ending.report_last_step()
        self.report.has_finished = True
        self.reports.write(self.number, self.report)
        return stands_for_job

    def _stands_for_job(self) -> bool:
        return self.quorum.is_reached(self.companions, self.membership.find_cohort())

    def _agree_on_start(self, *, returns: bool) -> Script[None]:
        loaded = self.progress.step if self.progress.step == self.progress.origin else 0  # of another job
        if not returns:
            outcome = yield from self.meet(Place("start", "its first loop", TIMEOUT_S, steps=0), loaded)
            if self.number in outcome.values and not self.membership.is_left_out:
                self._start_at(max(outcome.values.values()))
                self.membership.policy.standing = Standing(self.progress.step)
                return
            self.membership.leave("it has come too late for the start")
        self.report.job_step = loaded
        self.reports.write(self.number, self.report)
        others = [node for node in self.network.graph if node != self.number and not self.host.liveness.is_dead(node)]
        if loaded > self.reports.read_job_step(others):
            self.network.counts["leads"] += 1
            self.membership.drop_all()
            self.membership.take_lead(loaded)
            self._start_at(loaded)
        else:
            self.progress = Progress(0, 0, 0)

    def _start_at(self, step: int) -> None:
        self.progress = Progress(step // LOOP_STEPS, step, step)
        self.node.round = step
        self.node.restart()

    def _reach(self, step: int) -> None:
        self.progress.step = step
        self.report.job_step = step

    def _train_rounds(self) -> Script[None]:
        while True:
            yield from self.prepare()
            self._reach(self.node.round)
            if self.node.round >= (self.progress.loop + 1) * LOOP_STEPS:
                return
            yield from self.step()
            self._reach(self.node.round)

    def _train_streams(self) -> Script[None]:
        count = None
        while True:
            has_returned = yield from self.prepare()
            first = self.progress.loop * LOOP_STEPS
            if count is None or has_returned:
                store = self.host.store.select(f"steps/{self.progress.loop}")
                known = self.progress.step - first
                count = JobStep(store, self.number, self.membership.list_living, self.quorum.is_reached, known)
            count.update()
            self._reach(first + min(count.steps, LOOP_STEPS))
            if count.steps >= LOOP_STEPS:
                break
            yield from self.step()
            count.add_step()
        end = LoopEnd(self.host.store.select(f"ends/{self.progress.loop}"), self.progress.step)
        yield from self.await_decision(lambda: end.announce(Reason.SPENT))
        yield from self.drain()

    def _save(self) -> Script[None]:
        yield from self.network.enter(self, "save")
        if self.node.algorithm.is_asynchronous:
            yield from self.meet(Place("save", "state_dict", PATIENCE_S, self.report.position, is_repeated=True))
        self.network.save(self)

    def _average(self) -> Script[None]:
        """Imitate `evaluate_averaged`, within which the script saves the model after the last loop."""
        loop = self.progress.loop
        self.report.position = Position(loop + 1, averages=1)
        yield from self.network.enter(self, "average")
        members = () if self._has_just_returned else (yield from self.join_collective(("average", loop)))
        self.companions = self.companions if members is None else members
        if loop < LOOPS - 1:
            return
        if self.companions[:1] == (self.number,) and (yield from self.await_decision(self._stands_for_job)):
            self.network.see_saver(self)
        if members:
            remaining = yield from self.join_collective("end of the average")
            self._keeps_average = bool(remaining) and members[0] < remaining[0] == self.number
