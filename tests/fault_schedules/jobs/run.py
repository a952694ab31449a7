"""One schedule: the hosts' supervisors, the faults, and what must hold."""

from collections import Counter
from collections.abc import Collection
from contextlib import closing
from itertools import combinations
from math import inf
from pathlib import Path
from unittest.mock import patch

import networkx as nx

from decentral.integrations.loop import job as job_module
from decentral.integrations.loop.survival import last_model
from decentral.runtime.coordination.ending import Cause, Fate
from decentral.runtime.launch.world import World
from tests.fault_schedules.jobs.rank import Checkpoint, ScriptError, ScriptRank
from tests.fault_schedules.jobs.schedule import (
    CONNECT_S,
    FOR_EVER_S,
    LOOP_STEPS,
    LOOPS,
    TIMEOUT_S,
    Fault,
    Schedule,
    draw_schedule,
)
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.links import Link, Packet
from tests.fault_schedules.simulation.network import Network
from tests.fault_schedules.simulation.observer import require
from tests.fault_schedules.simulation.stand_ins import collect_afterwards, use_stand_ins

RESTARTS = 3
LONGEST_S = 300.0
"""The time by which every rank has ended, unless it hangs by itself."""
KNOWN_S = 3.0
"""Seconds after which the nodes of a part must know how large it is."""


class Job(Network):
    """The job of a schedule. Its ranks tell it what they do, and it checks that."""

    def __init__(self, schedule: Schedule) -> None:
        graph = schedule.graph
        super().__init__(schedule.seed, graph, schedule.transport, schedule.delay_s)
        self.schedule = schedule
        self.disks: dict[int, Checkpoint] = {}
        self._entries: Counter[tuple[int, str]] = Counter()
        self._restarts = dict.fromkeys(graph, RESTARTS)
        self._hangs: dict[ScriptRank, float] = {}  # since when each rank hangs
        self._parts: dict[ScriptRank, tuple[Collection[int], float]] = {}  # each rank's component, and since when
        self._arriving: dict[ScriptRank, int] = {}  # by rank that comes to the running job, its `Liveness` version then
        self._booting = len(schedule.arrivals_s)  # hosts that have yet to come
        self._savers: list[ScriptRank] = []
        self._exited: set[ScriptRank] = set()  # that have run their script to its end
        self._causes: dict[int, Cause] = {}  # by host, the cause for which its supervisor has ended
        self._befallen: list[Fault] = []

    def start(self) -> None:
        ranks = {node: ScriptRank(self.boot(node), returns=False) for node in self.starting}
        self.link_all(ranks)
        for rank in ranks.values():
            for node in self.schedule.arrivals_s:
                rank.host.liveness.declare_dead(node)
            rank.run(self._run_process, rank)
            self._supervise(rank.host)
        for node, at_s in self.schedule.arrivals_s.items():
            self.call_at(at_s, self._join, node)

    def _run_process(self, rank: ScriptRank) -> None:
        fate = rank.run_script()
        self._exited.add(rank)
        self._end_rank(rank, fate)

    def _end_rank(self, rank: ScriptRank, fate: Fate) -> None:
        """Do what a supervisor does when its rank has ended."""
        host = rank.host
        if not rank.is_alive:
            return
        rank.end()
        host.ending.report_exit(rank.number, fate)
        if fate is not Fate.FINISHED:
            host.liveness.declare_dead(rank.number)
        if fate is Fate.FAILED and self._restarts[rank.number]:
            self._restarts[rank.number] -= 1
            self._booting += 1
            self.call_at(self.now_s + self.random.uniform(0.5, 3), self._restart, host)

    def _restart(self, host: Host) -> None:
        self._booting -= 1
        if host.is_up and not (host.ending.read_finished_host() or host.ending.read_cause()):
            host.liveness.declare_dead(host.number)
            host.ending.report_exit(host.number, Fate.RESTARTED)
            rank = ScriptRank(host, returns=True)
            self._arriving[rank] = host.liveness.read_version(host.number)
            rank.run(self._run_process, rank)

    def _join(self, node: int) -> None:
        """Boot a host, which joins the job if it reaches any other host."""
        host = self.boot(node)
        for other in self.list_reachable(host):
            other.send_news()
        if host.replica.versions:
            self._supervise(host)
            self._restart(host)
        else:
            self._booting -= 1
            host.is_up = False

    def _supervise(self, host: Host) -> None:
        if not host.is_up:
            return
        host.spread_news()  # after a partition, or the loss of a leader
        rank = host.process
        if (cause := host.ending.read_cause()) is not None:
            self._causes.setdefault(host.number, cause)
            if rank is not None:
                self._end_rank(rank, Fate.TROUBLE)
        elif host.ending.read_finished_host() and self._arriving.get(rank) == host.liveness.read_version(host.number):
            self._end_rank(rank, Fate.FAILED)  # it is not back before the others have finished
        elif self.now_s > self._hangs.get(rank, inf) + TIMEOUT_S and host.liveness.is_dead(host.number):
            self.counts["stalls"] += rank.is_alive
            self._end_rank(rank, Fate.FAILED)
        self.call_at(self.now_s + 0.5, self._supervise, host)

    def draw_arrival_s(self, link: Link, packet: Packet | None) -> float:
        """Let a stream's message take a while, since streams run as fast as their links allow."""
        sending_s = self.random.uniform(0.1, 0.5) if packet and self.schedule.streams else 0.0
        return super().draw_arrival_s(link, packet) + sending_s

    def enter(self, rank: ScriptRank, phase: str) -> None:
        """Let a rank's script spend the time of a phase, and begin the faults that are due in it."""
        number = self._entries[rank.number, phase]
        self._entries[rank.number, phase] += 1
        busy_s = self.schedule.step_s[rank.number] * self.random.uniform(0.9, 1.1) if phase == "step" else 0.2
        for fault in self.schedule.faults:
            if (fault.node, fault.phase, fault.number) != (rank.number, phase, number):
                continue
            self.counts.update([fault.kind, f"in {phase}"])
            self._befallen.append(fault)
            if fault.kind == "hang":
                self._hangs[rank] = self.now_s
                rank.sleep(fault.lasts_s)
                del self._hangs[rank]
            else:
                self.call_at(self.now_s + self.random.uniform(0, 2 * busy_s), self._begin_fault, rank, fault)
        rank.sleep(busy_s)

    def _begin_fault(self, rank: ScriptRank, fault: Fault) -> None:
        if fault.kind == "partition":
            self.partitions.append(fault.build_partition(self.now_s))
        elif fault.kind == "reboot" and rank.host.is_up:
            rank.host.is_up = False
            rank.end()
            if fault.lasts_s < inf:
                self._booting += 1
                self.call_at(self.now_s + fault.lasts_s, self._join, rank.number)
        elif fault.kind == "error":
            rank.ending = ScriptError(f"an error of node {rank.number}")
        elif fault.kind == "exit":
            rank.ending = SystemExit()
        elif fault.kind == "kill":
            self._end_rank(rank, Fate.FAILED)

    def save(self, rank: ScriptRank, checkpoint: Checkpoint) -> None:
        """Overwrite a host's checkpoint."""
        saved = self.disks.get(rank.number)
        if saved is not None and saved.is_of_earlier_job:
            violation = f"node {rank.number} overwrites its checkpoint of step {saved.step} at step {checkpoint.step}"
            require(checkpoint.step >= saved.step, violation)
        self.disks[rank.number] = checkpoint

    def see_component(self, rank: ScriptRank) -> None:
        """Record since when a rank has been with its present component."""
        component = rank.membership.list_living().keys()
        if rank not in self._parts or self._parts[rank][0] != component:
            self._parts[rank] = component, self.now_s

    def _has_long_been(self, rank: ScriptRank, *, majority: bool) -> bool:
        component, since_s = self._parts.get(rank, ((), inf))
        return self.now_s > since_s + KNOWN_S and (2 * len(component) > len(self.schedule.graph)) == majority

    def on_yield(self, follower: ScriptRank, guide: ScriptRank) -> None:
        """Check that a node may give up its step for that of another part."""
        self.counts["yields"] += 1
        own = follower.origin
        other = guide.origin
        require(own <= other, f"node {follower.number} gives up the newer state")
        self.see_component(guide)
        is_minority = self._has_long_been(guide, majority=False) and not guide.membership.policy.standing.is_job
        is_job = own == other and self._has_long_been(follower, majority=True)
        require(not (is_job and is_minority), "the job takes a minority's step")

    def see_saver(self, rank: ScriptRank) -> None:
        """Note that a rank saves the model. One that has died before its exit may not have written it."""
        self._savers = [each for each in self._savers if each.is_alive or each in self._exited]
        self._savers.append(rank)

    def rescue_model(self, world: World, _weights: object, file: Path, _what: str) -> None:
        """Stand in for writing the model of a job whose saver is missing, or of a minority."""
        if file == last_model.FILE:
            self.counts["rescues"] += 1
            self.see_saver(self.hosts[world.rank].process)

    def _list_unfinished(self) -> list[ScriptRank]:
        ranks = (host.process for host in self.hosts.values() if host.process is not None and host.process.is_alive)
        hanging = {fault.node for fault in self._befallen if fault.kind == "hang" and fault.lasts_s == FOR_EVER_S}
        return [rank for rank in ranks if rank.number not in hanging or rank not in self._hangs]

    def finish(self) -> None:
        while self._booting or self._list_unfinished():
            require(self.now_s < LONGEST_S, f"nodes {[rank.number for rank in self._list_unfinished()]} hang")
            self.advance_to(self.now_s + 1)
        self._check_end()

    def _were_apart(self, one: int, other: int) -> bool:
        return any(each.separates(one, other) for each in self.partitions)

    def _check_end(self) -> None:
        for first, second in combinations(self._savers, 2):
            one, other = first.number, second.number
            is_one_part = nx.is_connected(self.schedule.graph.subgraph({*first.companions, *second.companions}))
            are_halves = self._were_apart(one, other) or (self.partitions and not is_one_part)
            is_rescued_copy = first.companions == second.companions  # a death has parted those who have one average
            require(are_halves or is_rescued_copy, f"nodes {one} and {other} both save the model")
        for (one, cause), (other, second) in combinations(self._causes.items(), 2):
            require(cause == second or self._were_apart(one, other), f"nodes {one} and {other} end for two causes")
        if len(self._befallen) == 1 and len(self.starting) > 1:
            self._check_single_fault(self._befallen[0])

    def _check_single_fault(self, fault: Fault) -> None:
        """One fault before the last loop does not cost the model, unless it cuts the graph to pieces."""
        is_early = fault.phase == "load" or fault.number < (LOOP_STEPS // 2 if fault.phase == "step" else LOOPS - 2)
        rest = self.schedule.graph.subgraph(set(self.starting).difference(fault.side or [fault.node]))
        if fault.kind != "error" and fault.phase != "exit" and is_early and rest and nx.is_connected(rest):
            require(self._savers, "nobody saves the model")


def run_job(schedule: Schedule) -> Job:
    """Run a job to its end.

    Raises:
        InvariantError: an invariant does not hold.
    """
    job = Job(schedule)
    with (
        patch.object(job_module, "_session", None),
        patch.object(last_model, "_write", job.rescue_model),
        patch.object(last_model, "RETURN_S", CONNECT_S),
        use_stand_ins(),
        closing(job),
    ):
        job.start()
        job.finish()
    return job


@collect_afterwards()
def run_schedule(seed: int) -> Counter[str]:
    """Run the job of a seed, and return the counts of faults and events; raises as `run_job` does."""
    return run_job(draw_schedule(seed)).counts
