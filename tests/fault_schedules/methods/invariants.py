"""What must hold for every method: of messages, of links and of consensus. They keep records of their own."""

from collections import Counter
from dataclasses import dataclass
from math import inf
from typing import Any

import networkx as nx
import numpy as np

from tests.fault_schedules.methods.schedule import CALM_S, Schedule
from tests.fault_schedules.methods.trainer import Trainer
from tests.fault_schedules.simulation.links import Packet
from tests.fault_schedules.simulation.network import Network
from tests.fault_schedules.simulation.observer import Observer, require
from tests.fault_schedules.simulation.process import Process

SETTLING_STEPS, MAX_STEPS = 3, 1500
SHRINKING = 0.7
LONGEST_WAIT_S = 60.0


@dataclass
class View:
    """All nodes of a run, as invariants see them."""

    network: Network
    schedule: Schedule
    algorithm: Any
    agrees: bool  # as in `Method`

    @property
    def living(self) -> dict[int, Trainer]:
        """The nodes that take part."""
        return {number: host.process for number, host in self.network.hosts.items() if host.process.takes_part}

    def get_state(self, number: int) -> Any:
        return self.network.hosts[number].process.replica.state

    @property
    def must_be_connected(self) -> bool:
        """Whether the graph heals, and nothing but deaths can part the living."""
        is_cut = any(each.until_s == inf for each in self.schedule.partitions)
        return self.schedule.transport.heal and not is_cut and not self.schedule.corruptions

    def list_links(self) -> set[tuple[int, int]]:
        """Return each living node with each neighbor that it has not lost."""
        return {(number, link.neighbor) for number, rank in self.living.items() for link in rank.list_links()}

    def find_weight(self, sender: int, receiver: int) -> float:
        """Return that of an edge; or of a bridge, which is half the least one at its ends."""
        rows = [self.schedule.topology.row(node, 0) for node in (receiver, sender)]
        return rows[0].weights.get(sender) or min(row.weights[j] for row in rows for j in row.sources) / 2

    def list_missing_links(self) -> list[tuple[int, int]]:
        """Return the living nodes with the lost neighbors that are up, in reach for good, and not in quarantine."""
        gone = {crash.node for crash in self.schedule.crashes if crash.until_s == inf}
        cuts = [each for each in self.schedule.partitions if each.until_s == inf]
        hosts = self.network.hosts
        banned = {frozenset((i, j)) for i, host in hosts.items() for j in host.process.membership.quarantined}
        return [
            (i, j)
            for i, rank in self.living.items()
            for j in sorted(rank.membership.lost.intersection(self.schedule.topology.neighbors(i)) - gone)
            if {i, j} not in banned and not any(each.separates(i, j) for each in cuts)
        ]

    def find_parts(self) -> list[list[int]]:
        """Return the groups of living nodes that hear of each other."""
        graph = nx.empty_graph(self.living)
        graph.add_edges_from((i, j) for i, j in self.list_links() if j in graph)
        return [sorted(part) for part in nx.connected_components(graph)]


class Invariant(Observer):
    """Raises InvariantError as soon as it sees a violation."""

    def __init__(self, view: View) -> None:
        self.view = view

    def on_end(self) -> None:
        """The run is over."""


class Refusals(Invariant):
    """Exactly the damaged messages are refused, and an edge stays closed after `max_refusals` of them."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.refusals: Counter[tuple[Process, int]] = Counter()  # by the process that has refused, and the sender

    def on_take(self, packet: Packet) -> None:
        require(not packet.is_damaged, f"node {packet.receiver} applies a damaged message")

    def on_refusal(self, process: Process, packet: Packet) -> None:
        require(packet.is_damaged, f"node {process.number} refuses a sound message")
        self.refusals[process, packet.sender] += not process.membership.is_evicted

    def on_connect(self, process: Process, other: Process) -> None:
        refusals = max(self.refusals[process, other.number], self.refusals[other, process.number])
        require(refusals < self.view.schedule.transport.max_refusals, "a quarantine is broken")


class Recovery(Invariant):
    """Once faults stop, every node steps, both ends agree on each link, and the consensus distance of each part falls.

    Gradients are zero by then.

    Attributes:
        is_over: whether all that has happened, so that the nodes stop.
        finished: those that have stopped.
    """

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.is_over = False
        self.finished: set[Trainer] = set()
        self._steps: Counter[int] = Counter()  # since the last change of a link
        self._all_steps = 0  # in the calm
        self._begun_s: dict[int, float] = {}  # by node, when its last step began
        self._models: dict[int, Any] = {}  # at that time
        self._parts: list[list[int]] = []
        self._distances: Any = None  # of the parts, when the nodes had settled

    def on_link_change(self, process: Process) -> None:
        self._steps.clear()
        self._distances = None

    on_up = on_down = on_link_change

    def on_begin(self, rank: Trainer) -> None:
        view = self.view
        self._begun_s[rank.number] = view.network.now_s
        self._models[rank.number] = rank.x.numpy().copy()
        if self.is_over or view.network.now_s < CALM_S:
            return
        self._steps[rank.number] += 1
        self._all_steps += 1
        unmet = self._find_unmet()
        self.is_over = unmet is None
        require(self.is_over or self._all_steps < MAX_STEPS * len(view.living), f"long after the faults, {unmet}")

    def has_ended(self) -> bool:
        """Return whether the run is over. Nodes in rounds stop in different rounds, so their end is not awaited."""
        view = self.view
        running = [number for number, rank in view.living.items() if rank not in self.finished]
        stuck = [number for number in running if view.network.now_s > self._begun_s[number] + LONGEST_WAIT_S]
        require(not stuck, f"nodes {stuck} are in a deadlock")
        if view.network.now_s > CALM_S and not running:
            return True
        return self.is_over and not view.algorithm.is_asynchronous

    def _find_unmet(self) -> str | None:
        view = self.view
        if self._distances is None:
            if idle := [node for node in view.living if self._steps[node] <= SETTLING_STEPS]:
                return f"nodes {idle} do not settle"
            links = view.list_links()
            if one_sided := sorted((i, j) for i, j in links if (j, i) not in links):
                return f"the links {one_sided} are dropped on one side only"
            if missing := view.list_missing_links():
                return f"the links {missing} are not made again"
            self._parts = view.find_parts()
            if view.must_be_connected and len(self._parts) > 1:
                return f"the parts {self._parts} are not linked"
            self._distances = self._measure_distances()
        if not view.agrees or ((found := self._measure_distances()) <= SHRINKING * self._distances + 1e-9).all():
            return None
        return f"consensus does not shrink: distances in {self._parts} went from {self._distances} to {found}"

    def _measure_distances(self) -> Any:
        parts = (np.array([self._models[node] for node in part]) for part in self._parts)
        return np.array([np.linalg.norm(models - models.mean(axis=0)) for models in parts])


class Forgetting(Invariant):
    """A node that begins a step holds nothing of a neighbor that it has lost; for asynchronous methods."""

    def on_begin(self, rank: Trainer) -> None:
        state = getattr(rank.replica.state, "mixer", rank.replica.state)
        held = {
            *state.came,
            *getattr(state, "known", ()),
            *getattr(state, "overdue", ()),
            getattr(state, "asked", None),
        }
        require(held.isdisjoint(rank.membership.lost), f"node {rank.number} has not forgotten a lost neighbor")
