"""What must hold for every method: of messages, of links and of consensus. They keep records of their own."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

import networkx as nx
import numpy as np

from decentral.interface.peer import Peer
from decentral.runtime.simulator.cluster import Cluster
from decentral.runtime.simulator.packets import Observer, Packet
from tests.fault_schedules.schedule import CALM_S, Schedule

SETTLING_STEPS, MAX_STEPS = 3, 1500
SHRINKING = 0.7


class InvariantError(AssertionError):
    """An invariant does not hold."""


def require(holds: Any, violation: str) -> None:
    if not holds:
        raise InvariantError(violation)


@dataclass
class View:
    """All nodes of a run, as invariants see them."""

    algorithm: Any
    schedule: Schedule
    peers: Mapping[int, Peer]
    agrees: bool  # as in `Method`
    states: dict[int, Any] = field(default_factory=dict)
    cluster: Cluster = field(init=False)

    @property
    def down(self) -> Collection[int]:
        return self.cluster.down

    @property
    def now_s(self) -> float:
        return self.cluster.queue.now_s

    @property
    def living(self) -> list[int]:
        return [node for node in self.peers if node not in self.down]

    @property
    def must_be_connected(self) -> bool:
        """Whether the graph heals, and nothing but deaths can part the living."""
        is_cut = any(each.until_s == np.inf for each in self.schedule.faults.partitions)
        return self.schedule.transport.heal and not is_cut and not self.schedule.faults.corruptions

    def list_links(self) -> set[tuple[int, int]]:
        """Return each living node with each neighbor that it has not lost."""
        neighbors = self.schedule.topology.neighbors
        linked = {i: {*neighbors(i), *self.peers[i].bridges}.difference(self.peers[i].lost) for i in self.living}
        return {(i, j) for i, others in linked.items() for j in others}

    def find_weight(self, sender: int, receiver: int) -> float:
        """Return that of an edge; or of a bridge, which is half the least one at its ends."""
        rows = [self.schedule.topology.row(node, 0) for node in (receiver, sender)]
        return rows[0].weights.get(sender) or min(row.weights[j] for row in rows for j in row.sources) / 2

    def list_missing_links(self) -> list[tuple[int, int]]:
        """Return the living nodes with the lost neighbors that are up, in reach for good, and not in quarantine."""
        gone = {node for node, _, until_s in self.schedule.crashes if until_s == np.inf}
        cuts = [each for each in self.schedule.faults.partitions if each.until_s == np.inf]
        banned = {frozenset((each.node, j)) for each in self.cluster.memberships for j in each.quarantined}
        return [
            (i, j)
            for i in self.living
            for j in sorted({*self.peers[i].lost}.intersection(self.schedule.topology.neighbors(i)) - gone)
            if {i, j} not in banned and not any(each.separates(i, j) for each in cuts)
        ]

    def find_parts(self) -> list[list[int]]:
        """Return the groups of living nodes that hear of each other."""
        graph = nx.empty_graph(self.living)
        graph.add_edges_from((i, j) for i, j in self.list_links() if j not in self.down)
        return [sorted(part) for part in nx.connected_components(graph)]

    def copy_models(self) -> Any:
        """Return `(n, d)`."""
        return np.array([state.x.numpy() for state in self.states.values()])


class Invariant(Observer):
    """Raises InvariantError as soon as it sees a violation."""

    def __init__(self, view: View) -> None:
        self.view = view

    def on_gradient(self, node: int, gradient: Any) -> None:
        """A node gets a gradient `(d,)`."""

    def on_round(self, round: int) -> None:
        """A round begins; nodes that come back for it have their models."""

    def on_end(self) -> None:
        """The run is over."""


class Delivery(Invariant):
    """A message is applied at most once, in order, undamaged, and over the link that it was sent over."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.offered: Counter[tuple[int, int]] = Counter()  # by node and neighbor, the number of their newest link
        self.known: dict[tuple[int, int], int] = {}  # that of the link which the node uses; 0 once it was down
        self.sent: dict[Packet, tuple[Any, int]] = {}
        self.under_way: dict[tuple[int, int], list[Packet]] = {}
        self.taken: set[Packet] = set()
        self.gaps: dict[tuple[int, ...], int] = {}  # by link, the first message that was dropped
        self.numbers: dict[Packet, int] = {}

    def on_down(self, node: int) -> None:
        self.known |= {edge: 0 for edge in self.known if edge[0] == node}

    def on_connect(self, node: int, neighbor: int) -> None:
        self.offered[node, neighbor] += 1

    def on_link(self, node: int, neighbor: int) -> None:
        self.known[node, neighbor] = self.offered[node, neighbor]

    def on_send(self, packet: Packet) -> None:
        i, j = packet.sender, packet.receiver
        self.sent[packet], self.numbers[packet] = (packet.payload, self.known.get((i, j), 0)), len(self.sent)
        self.under_way.setdefault((i, j), []).append(packet)

    def on_take(self, packet: Packet) -> None:
        i, j, (payload, link) = packet.sender, packet.receiver, self.sent[packet]
        what = f"node {j} applies a message of node {i}"
        require(link == self.known[j, i], f"{what} from an old incarnation")
        require(packet not in self.taken, f"{what} twice")
        require(payload is packet.payload, f"{what} that is damaged")
        require(self.numbers[packet] < self.gaps.get((i, j, link), np.inf), f"{what} after a dropped one")
        require(self.under_way[i, j].pop(0) is packet, f"{what} out of order")
        self.taken.add(packet)

    def on_drop(self, packet: Packet) -> None:
        edge, number = (packet.sender, packet.receiver), self.numbers[packet]
        require(packet in self.under_way[edge], f"a message on the link {edge} is dropped after it has ended")
        self.under_way[edge].remove(packet)
        link = (*edge, *self.sent[packet][1:])
        self.gaps[link] = min(number, self.gaps.get(link, number))

    def on_fault(self, kind: str, node: int) -> None:
        if kind == "corruption":
            unread = (packet for (_, j), packets in self.under_way.items() if j == node for packet in packets)
            require(
                any(each.payload is not self.sent[each][0] for each in unread), f"node {node} refuses a sound message"
            )

    def on_end(self) -> None:
        if self.view.algorithm.is_asynchronous:  # such runs end when all is read
            require(not any(self.under_way.values()), "a message was neither applied nor dropped")


class Quarantine(Invariant):
    """An edge stays closed after `max_refusals`; all corrupted messages are of one node."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.refusals: Counter[int] = Counter()  # by the process that has refused

    def on_fault(self, kind: str, node: int) -> None:
        if kind == "crash":
            del self.refusals[node]
        elif kind == "corruption" and not self.view.cluster.memberships[node].is_left_out:
            self.refusals[node] += 1

    def on_connect(self, node: int, neighbor: int) -> None:
        is_banned = self.refusals[node] >= self.view.schedule.transport.max_refusals
        require(not is_banned or neighbor != self.view.schedule.faults.corruptions[0].node, "a quarantine is broken")


class Recovery(Invariant):
    """Once faults stop, every node steps, both ends agree on each link, and the consensus distance of each part falls.

    Gradients are zero by then. The run ends when that has happened.
    """

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.steps: Counter[int] = Counter()  # since the last fault
        self.parts: list[list[int]] = []
        self.distances: Any = None  # of the parts, when the nodes had settled
        self.is_over = False

    def on_fault(self, kind: str, node: int) -> None:
        if kind in ("crash", "rejoin", "exclusion", "corruption"):
            self.on_close(node, node)

    def on_close(self, node: int, neighbor: int) -> None:
        self.steps.clear()
        self.distances = None

    on_link = on_close

    def on_step(self, node: int) -> None:
        view = self.view
        if self.is_over or view.now_s < CALM_S:
            return
        self.steps[node] += 1
        if view.algorithm.is_asynchronous:
            self.on_round(0)

    def on_round(self, round: int) -> None:
        unmet = self.find_unmet()
        self.is_over = unmet is None
        require(self.is_over or max(self.steps.values(), default=0) < MAX_STEPS, f"long after the faults, {unmet}")

    def find_unmet(self) -> str | None:
        view = self.view
        if self.distances is None:
            if idle := [node for node in view.living if self.steps[node] < SETTLING_STEPS]:
                return f"nodes {idle} are in a deadlock"
            links = view.list_links()
            if one_sided := sorted((i, j) for i, j in links if (j, i) not in links):
                return f"the links {one_sided} are dropped on one side only"
            if missing := view.list_missing_links():
                return f"the links {missing} are not made again"
            self.parts = view.find_parts()
            if view.must_be_connected and len(self.parts) > 1:
                return f"the parts {self.parts} are not linked"
            self.distances = self.measure_distances()
        if not view.agrees or ((found := self.measure_distances()) <= SHRINKING * self.distances + 1e-9).all():
            return None
        return f"consensus does not shrink: distances in {self.parts} went from {self.distances} to {found}"

    def measure_distances(self) -> Any:
        models = self.view.copy_models()
        return np.array([np.linalg.norm(models[part] - models[part].mean(axis=0)) for part in self.parts])


class Forgetting(Invariant):
    """A node that begins a step holds nothing of a neighbor that it had lost before; for asynchronous methods."""

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.stepped: list[int] = []

    def on_step(self, node: int) -> None:
        self.stepped.append(node)

    def on_event(self, at_s: float) -> None:
        while self.stepped:
            state = self.view.states[node := self.stepped.pop()]
            state = getattr(state, "mixer", state)
            held = {
                *state.came,
                *getattr(state, "known", ()),
                *getattr(state, "overdue", ()),
                getattr(state, "asked", None),
            }
            require(held.isdisjoint(self.view.peers[node].lost), f"node {node} has not forgotten a lost neighbor")
