"""One schedule: the hosts' supervisors, the faults, and what must hold."""

from collections import Counter
from collections.abc import Collection
from dataclasses import replace
from itertools import combinations
from math import inf

import networkx as nx

from decentral.algorithms.mixers.streams.free_running import Streams
from decentral.runtime.coordination.ending import Cause, Fate
from decentral.runtime.coordination.meeting import LOOK_S
from decentral.topology.graph_validation import validate_graph
from decentral.topology.topology import Topology
from tests.fault_schedules.invariants import require
from tests.fault_schedules.jobs.hosts import Host, Network
from tests.fault_schedules.jobs.links import Link
from tests.fault_schedules.jobs.process import SIZE, CannotReturnError, Process, Script, State
from tests.fault_schedules.jobs.rank import Rank
from tests.fault_schedules.jobs.schedule import (
    FOR_EVER_S,
    LOOP_STEPS,
    LOOPS,
    TIMEOUT_S,
    Fault,
    Schedule,
    draw_schedule,
)

RESTARTS = 3
LONGEST_S = 300.0
"""The time by which every rank has ended, unless it hangs by itself."""
KNOWN_S = 3.0
"""Seconds after which the nodes of a part must know how large it is."""


class Job(Network):
    """The job of a schedule. Its ranks tell it what they do, and it checks that."""

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(schedule)
        graph = schedule.graph
        self.directed = graph.to_directed()
        self.starting = [node for node in graph if node not in schedule.arrivals_s]
        self.mixer = None
        if schedule.streams:
            topology = Topology.static("drawn", validate_graph(graph.copy(), len(graph), "drawn"), "metropolis")
            self.mixer = Streams(groups="cliques", fragment=SIZE).for_topology(topology)
        self._disks = [State(step // LOOP_STEPS, step, step) for step in schedule.checkpoints]
        self._entries: Counter[tuple[int, str]] = Counter()
        self._restarts = dict.fromkeys(graph, RESTARTS)
        self._hangs: dict[Process, float] = {}  # since when each rank hangs
        self._parts: dict[Process, tuple[Collection[int], float]] = {}  # each rank's cohort, and since when
        self._booting = len(schedule.arrivals_s)  # hosts that have yet to come
        self._savers: dict[int, tuple[int, ...]] = {}  # each with the nodes of its average
        self._causes: dict[int, Cause] = {}  # by host, the cause for which its supervisor has ended
        self._befallen: list[Fault] = []
        self._start_ranks()
        for node, at_s in schedule.arrivals_s.items():
            self.call_at(at_s, self._join, node)

    def _start_ranks(self) -> None:
        ranks = {node: self._build_rank(self.boot(node)) for node in self.starting}
        links = [Link.build(ranks[one], ranks[other]) for one, other in self.schedule.graph.subgraph(ranks).edges]
        for rank in ranks.values():
            own = [end for link in links for end in (link, link.other) if end.process is rank]
            rank.membership.start(own)
            rank.use_links(own)
            for node in self.schedule.arrivals_s:
                rank.host.liveness.declare_dead(node)
            self._run(rank, returns=False)
            self._supervise(rank.host)

    def _build_rank(self, host: Host) -> Rank:
        host.rank = Rank(self, host, replace(self._disks[host.number]))
        return host.rank

    def _run(self, rank: Rank, *, returns: bool) -> None:
        script, turn = rank.run_script(returns=returns), 0

        def resume(due_turn: int) -> None:
            nonlocal turn
            if due_turn != turn or not rank.is_alive:
                return
            turn += 1
            try:
                busy_s = next(script)
            except StopIteration:
                self._end_rank(rank, Fate.FINISHED if rank.stands_for_job() else Fate.MINORITY)
            except CannotReturnError:
                self._end_rank(rank, Fate.FAILED)
            else:
                rank.is_waiting = busy_s is None
                self.call_at(self.now_s + (LOOK_S if busy_s is None else busy_s), resume, turn)

        rank.wake = lambda: self.call_at(self.now_s, resume, turn) if rank.is_waiting else None
        self.call_at(self.now_s, resume, turn)

    def _end_rank(self, rank: Process, fate: Fate) -> None:
        """Do what a supervisor does when its rank has ended."""
        host = rank.host
        if not rank.is_alive:
            return
        rank.end()
        host.ending.report_exit(rank.node, fate)
        if fate is not Fate.FINISHED:
            host.liveness.declare_dead(rank.node)
        if fate is Fate.FAILED and self._restarts[rank.node]:
            self._restarts[rank.node] -= 1
            self._booting += 1
            self.call_at(self.now_s + self.random.uniform(0.5, 3), self._restart, host)

    def _restart(self, host: Host) -> None:
        self._booting -= 1
        if host.is_up and not (host.ending.read_finished_host() or host.ending.read_cause()):
            host.liveness.declare_dead(host.number)
            self._run(self._build_rank(host), returns=True)

    def _join(self, node: int) -> None:
        """Boot a host, which joins the job if it reaches any other host."""
        host = self.boot(node)
        for other in self.list_reachable(host):
            self.send_news(other)
        if host.replica.versions:
            self._supervise(host)
            self._restart(host)
        else:
            self._booting -= 1
            host.is_up = False

    def _supervise(self, host: Host) -> None:
        if not host.is_up:
            return
        self.spread_news(host)  # after a partition, or the loss of an arbiter
        rank = host.rank
        if (cause := host.ending.read_cause()) is not None:
            self._causes.setdefault(host.number, cause)
            if rank is not None:
                self._end_rank(rank, Fate.TROUBLE)
        elif self.now_s > self._hangs.get(rank, inf) + TIMEOUT_S and host.liveness.is_dead(host.number):
            self.counts["stalls"] += rank.is_alive
            self._end_rank(rank, Fate.FAILED)
        self.call_at(self.now_s + 0.5, self._supervise, host)

    def enter(self, rank: Process, phase: str) -> Script[None]:
        """Let a rank's script spend the time of a phase, and begin the faults that are due in it."""
        number = self._entries[rank.node, phase]
        self._entries[rank.node, phase] += 1
        busy_s = self.schedule.step_s[rank.node] * self.random.uniform(0.9, 1.1) if phase == "step" else 0.2
        for fault in self.schedule.faults:
            if (fault.node, fault.phase, fault.number) != (rank.node, phase, number):
                continue
            self.counts.update([fault.kind, f"in {phase}"])
            self._befallen.append(fault)
            if fault.kind == "hang":
                self._hangs[rank] = self.now_s
                yield fault.lasts_s
                del self._hangs[rank]
            else:
                self.call_at(self.now_s + self.random.uniform(0, 2 * busy_s), self._begin_fault, rank, fault)
        yield busy_s

    def _begin_fault(self, rank: Process, fault: Fault) -> None:
        if fault.kind == "partition":
            self.partitions.append(fault.build_partition(self.now_s))
        elif fault.kind == "reboot" and rank.host.is_up:
            rank.host.is_up = False
            rank.end()
            if fault.lasts_s < inf:
                self._booting += 1
                self.call_at(self.now_s + fault.lasts_s, self._join, rank.node)
        elif fault.kind == "error" and rank.is_alive:
            rank.host.ending.decide(Cause(1, f"an error of node {rank.node}", rank.node))
            self._end_rank(rank, Fate.TROUBLE)
        elif fault.kind == "exit" and rank.is_alive:
            rank.membership.leave("it has ended its script before the others")
            self._end_rank(rank, Fate.EARLY)
        elif fault.kind == "kill":
            self._end_rank(rank, Fate.FAILED)

    def save(self, rank: Process) -> None:
        """Overwrite a host's checkpoint."""
        saved, state = self._disks[rank.node], rank.state
        is_lost = saved.step == saved.origin > state.step
        require(not is_lost, f"node {rank.node} overwrites its checkpoint of step {saved.step} at step {state.step}")
        self._disks[rank.node] = replace(state, origin=-1)  # of this job, and so never newer than it

    def watch_part(self, rank: Process) -> None:
        """Record since when a rank has been with its present cohort."""
        cohort = rank.membership.list_living().keys()
        if rank not in self._parts or self._parts[rank][0] != cohort:
            self._parts[rank] = cohort, self.now_s

    def _has_long_been(self, rank: Process, *, majority: bool) -> bool:
        self.watch_part(rank)
        cohort, since_s = self._parts[rank]
        return self.now_s > since_s + KNOWN_S and (2 * len(cohort) > len(self.schedule.graph)) == majority

    def see_yield(self, follower: Process, guide: Process) -> None:
        """Check that a node may give up its step for that of another part."""
        self.counts["yields"] += 1
        origins = follower.state.origin, guide.state.origin
        require(origins[0] <= origins[1], f"node {follower.node} gives up the newer state")
        cohort, since_s = self._parts.get(follower, ((), inf))
        is_job = self.now_s > since_s + KNOWN_S and 2 * len(cohort) > len(self.schedule.graph)
        is_wrong = is_job and origins[0] == origins[1] and not guide.quorum.is_reached(guide.membership.find_cohort())
        require(not (is_wrong and self._has_long_been(guide, majority=False)), "the job takes a minority's step")

    def see_exchange(self, rank: Process, round: int) -> None:
        require(round == rank.state.step, f"node {rank.node} gets round {round} in round {rank.state.step}")

    def see_saver(self, rank: Rank) -> None:
        self._savers[rank.node] = rank.companions

    def _list_unfinished(self) -> list[Process]:
        ranks = (host.rank for host in self.hosts.values() if host.rank is not None and host.rank.is_alive)
        hanging = {fault.node for fault in self._befallen if fault.kind == "hang" and fault.lasts_s == FOR_EVER_S}
        return [rank for rank in ranks if rank.node not in hanging or rank not in self._hangs]

    def finish(self) -> None:
        while self._booting or self._list_unfinished():
            require(self.now_s < LONGEST_S, f"nodes {[rank.node for rank in self._list_unfinished()]} hang")
            until_s = self.now_s + 1
            while self.events and self.now_s < until_s:
                self.advance()
            self.now_s = max(self.now_s, until_s)
        self._check_end()

    def _were_apart(self, one: int, other: int) -> bool:
        return any(each.separates(one, other) for each in self.partitions)

    def _check_end(self) -> None:
        for one, other in combinations(self._savers, 2):
            is_one_part = nx.is_connected(self.schedule.graph.subgraph({*self._savers[one], *self._savers[other]}))
            are_halves = self._were_apart(one, other) or (self.partitions and not is_one_part)
            require(are_halves, f"nodes {one} and {other} both save the model")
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


def run_schedule(seed: int) -> Counter[str]:
    """Run the job of a seed, and return the counts of faults and events.

    Raises:
        InvariantError: an invariant does not hold.
    """
    job = Job(draw_schedule(seed))
    job.finish()
    return job.counts
