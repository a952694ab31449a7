"""The surroundings of simulated nodes that fail: their crashes, links and inboxes. `SurvivingRoundSimulator` uses them.

Each node has the same `Membership` as a real rank, which decides whom the node gives up and takes back. Memberships
exchange *notices*, such as heartbeats, and *tick* at regular times to check their timeouts. Notices and ticks have a
queue of their own, whose time never goes back, although nodes in rounds are simulated ahead of each other.

Two things are simpler than on real ranks. A node that the others leave out stops at once, and rejoins as if it had
crashed. And making a new link takes no time.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import NamedTuple

import networkx as nx

from decentral.config.experiment import Transport
from decentral.interface.peer import SENDER_DIED
from decentral.runtime.simulator.durations import VirtualTime
from decentral.runtime.simulator.event_queue import Event, EventQueue, Phase
from decentral.runtime.simulator.network import LinkEnd, Network
from decentral.runtime.simulator.outages import next_up_s
from decentral.runtime.simulator.packets import Packet
from decentral.runtime.survival.protocol.activity import compute_silence_s
from decentral.runtime.survival.protocol.edges import Edge, Listener
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import Heartbeat, Notice
from decentral.runtime.transport.frames import FrameError
from decentral.runtime.transport.links import CLOSED
from decentral.runtime.transport.payload_checks import check_values

PATIENT = Transport(max_magnitude=None).model_copy(update={"patience_s": inf})
"""Settings with which nodes send no heartbeats and leave no straggler out."""


@dataclass(frozen=True)
class Scenario:
    """What a simulation that survives failures needs besides its virtual time.

    Attributes:
        neighbors: for each node, the nodes that it sends to or receives from.
        transport: the settings of the memberships.
        network: builds the links of all nodes; a subclass may have partitions.
        bridge_weights: from `compute_bridge_weights`, if the neighbors of a lost node are to link up around it.
    """

    neighbors: Sequence[Sequence[int]]
    transport: Transport = PATIENT
    network: Callable[..., Network] = Network
    bridge_weights: Sequence[float] = ()


class Comeback(NamedTuple):
    """The return of a node that was down."""

    node: int
    neighbor: int  # that has taken the node back
    at_s: float


class SimulatedEdge(Edge):
    """One end of a simulated link, as its node's `Membership` sees it.

    A notice takes the link's latency, waits until a partition is over, and is never lost.
    """

    other: "SimulatedEdge"  # the neighbor's end
    end: LinkEnd  # this end in the network, which carries the method's messages

    def __init__(self, cluster: "Cluster", node: int, neighbor: int) -> None:
        super().__init__(neighbor)
        self._cluster = cluster
        self.node = node
        self.unread = deque[Notice]()  # notices on their way to this end

    def send(self, notice: Notice) -> None:
        self.other.unread.append(notice)
        self._cluster.schedule_notice(self.other)

    def close(self) -> None:
        self._cluster.network.close(self.end, self.other.end, self._cluster.queue.now_s)


class Cluster:
    """The memberships, links and inboxes of all simulated nodes.

    Args:
        wake: called with a node at which a message has arrived or a link has closed.
        stop: called with a node that goes down.

    Attributes:
        time: the run's virtual time without its outages, since no message waits for a node that is down.
        queue: the events of steps, messages and crashes.
        down: by node that is down, the time at which it went down.
        lost: by node, the neighbors that it goes on without.
        bridges: by node, the mixing weights of its new links around lost neighbors.
        inboxes: by node, unread messages in the order of arrival.
    """

    def __init__(
        self, scenario: Scenario, time: VirtualTime, wake: Callable[[int], None], stop: Callable[[int], None]
    ) -> None:
        nodes = range(len(scenario.neighbors))
        self._graph = nx.DiGraph({node: list(neighbors) for node, neighbors in enumerate(scenario.neighbors)})
        self._scenario = scenario
        self._wake = wake
        self._stop = stop
        self._outages = time.outages
        self.time = replace(time, outages={})
        self.queue = EventQueue(len(nodes))
        self._control = EventQueue(len(nodes))  # notices and ticks
        self.down: dict[int, float] = {}
        self.lost: dict[int, set[int]] = {node: set() for node in nodes}
        self.bridges: dict[int, dict[int, float]] = {node: {} for node in nodes}
        self.inboxes: list[list[Packet]] = [[] for _ in nodes]
        self.network = scenario.network(self.time, self.queue, self._deliver, self._handle_close)
        self.memberships = [self._build_membership(node) for node in nodes]
        self._edges: dict[tuple[int, int], SimulatedEdge] = {}  # by node and neighbor, of their newest link
        for node, neighbor in self._graph.edges:
            if node < neighbor:
                self._connect(self._build_edge(node, neighbor), 0.0)
        for node, membership in enumerate(self.memberships):
            membership.start(self._edges[node, neighbor] for neighbor in membership.neighbors)
            for edge in membership.open_edges:  # all are linked at once, so none has to be given time for that
                membership.receive(edge, Heartbeat())
            self.use_edges(membership.open_edges)
            self._schedule_crashes(node, 0.0)
        self._tick(0.0)

    def _build_membership(self, node: int) -> Membership[SimulatedEdge]:
        transport = self._scenario.transport
        weights = self._scenario.bridge_weights
        membership = Membership[SimulatedEdge](
            node, self._graph, transport, lambda: self._control.now_s, Listener(), 0, weights
        )
        # The node's peer holds these two containers, so they have to outlive a crash.
        self.lost[node].update(membership.lost)
        membership.lost = self.lost[node]
        membership.bridges.weights = self.bridges[node]
        return membership

    def pop_event(self) -> Event | None:
        """Handle the notices and ticks that are due before the next event, and then pop and return that event.

        If no event is scheduled, notices and ticks go on until every timeout has passed. Returns None if they cause no
        event either.
        """
        quiet_s = self._control.now_s + 2 * compute_silence_s(self._scenario.transport)
        while (control_s := self._control.next_s) < inf:
            event_s = self.queue.next_s
            if control_s > (event_s if event_s < inf else quiet_s):
                break
            notice = self._control.pop()
            assert notice is not None
            self.queue.now_s = notice.at_s
            notice.action(notice.at_s)
        event = self.queue.pop()
        if event is not None:
            self._control.now_s = max(self._control.now_s, event.at_s)
        return event

    def _tick(self, at_s: float) -> None:
        for membership in self.memberships:
            membership.tick()
        self._control.schedule(at_s + self.memberships[0].tick_s, Phase.POLL, 0, self._tick)

    def schedule_notice(self, edge: SimulatedEdge) -> None:
        """Schedule the arrival of the notice that has just been sent to `edge`."""
        at_s = self._control.now_s + self.time.link(edge.neighbor, edge.node).latency_s
        at_s = self.network.reachable_s(edge.node, edge.neighbor, at_s)
        self._control.schedule(at_s, Phase.ARRIVE, edge.node, partial(self._read_notice, edge))

    def _read_notice(self, edge: SimulatedEdge, at_s: float) -> None:
        if edge.unread:
            self.memberships[edge.node].receive(edge, edge.unread.popleft())
        if self.memberships[edge.node].is_evicted and edge.node not in self.down:
            self.queue.schedule(at_s, Phase.ARRIVE, edge.node, partial(self._go_down, edge.node))

    def _deliver(self, packet: Packet) -> None:
        self.inboxes[packet.receiver].append(packet)
        self._wake(packet.receiver)

    def _handle_close(self, node: int, neighbor: int) -> None:
        """Handle that a node's end of a link has closed: its membership reads the last notices, and the node wakes."""
        membership = self.memberships[node]
        edge = self._edges[node, neighbor]
        if edge.is_open:  # the neighbor has closed it
            while edge.unread:
                membership.receive(edge, edge.unread.popleft())
            membership.receive(edge, None)
            if membership.is_evicted:
                self._go_down(node, self.queue.now_s)
        if neighbor not in self.lost[node]:
            self._wake_soon(node)

    def _wake_soon(self, node: int) -> None:
        """Wake a node in an event of its own, since its membership may be in the middle of a decision."""
        self.queue.schedule(self.queue.now_s, Phase.ARRIVE, node, lambda _: self._wake(node))

    def notice(self, node: int, neighbor: int) -> bool:
        """Let a node notice if its link to a neighbor has closed, and lose the neighbor; return whether it is lost."""
        if neighbor not in self.lost[node] and not self.memberships[node].edges[neighbor].end.is_open:
            self.memberships[node].lose(neighbor, CLOSED)
        return neighbor in self.lost[node]

    def take(self, packet: Packet) -> bool:
        """Take a message out of its inbox; return False if a number is not finite, which closes the message's link."""
        try:
            check_values(packet.payload, packet.payload, None)
        except FrameError as error:
            self._refuse(packet.receiver, packet.sender, str(error))
            return False
        self.inboxes[packet.receiver].remove(packet)
        return True

    def _refuse(self, node: int, sender: int, fault: str) -> None:
        self.drop_unread(node, sender)
        if sender not in self.lost[node]:
            self.inboxes[node].append(Packet(sender, node, (SENDER_DIED,), ()))
        self.memberships[node].refuse({sender: fault})

    def drop_unread(self, node: int, sender: int) -> None:
        """Drop what a neighbor has sent and a node has not read."""
        unread = [packet for packet in self.inboxes[node] if packet.sender == sender and not packet.is_death_notice]
        for packet in unread:
            self.inboxes[node].remove(packet)

    def admit(self, node: int, round: int, rounds: float | None) -> None:
        """Let a node use its new links, between two of its steps; arguments as of `Membership.admit`."""
        self.use_edges(self.memberships[node].admit(round, rounds))

    def use_edges(self, edges: Sequence[SimulatedEdge]) -> None:
        """Begin to pass on messages at ends that their memberships have admitted."""
        for edge in edges:
            self.drop_unread(edge.node, edge.neighbor)
            # An unread SENDER_DIED would be taken for the end of the new link.
            inbox = self.inboxes[edge.node]
            inbox[:] = [packet for packet in inbox if packet.sender != edge.neighbor]
            self.network.admit(edge.end)
            if not edge.end.is_open:  # the neighbor has failed again meanwhile
                self._wake_soon(edge.node)

    def bring_back(self, read_clock: Callable[[int], float], round: int) -> Iterator[Comeback]:
        """Let each node whose outage is over ask a living neighbor to take it back.

        Args:
            read_clock: returns the virtual time of a node.
            round: the round from which the nodes want to take part again.

        Yields:
            A `Comeback` for each node that was taken back.
        """
        for node in sorted(self.down):
            membership = self.memberships[node]
            living = [j for j in membership.list_ways_back() if self._call(node, j)]
            at_s = max(map(read_clock, living), default=-inf)
            if at_s < self.down[node] or not self._is_up(node, at_s):
                continue
            for neighbor in living:
                if self._can_meet(node, neighbor, at_s) and self.ask(node, neighbor, at_s, round):
                    del self.down[node]
                    self.time.log_event("up", node, at_s, rejoin="neighbor")
                    self._schedule_crashes(node, at_s)
                    yield Comeback(node, neighbor, at_s)
                    break

    def repair(self, node: int, read_clock: Callable[[int], float]) -> None:
        """Let a node ask its lost neighbors for new links."""
        for neighbor in self.memberships[node].list_neighbors_to_ask():
            at_s = max(read_clock(node), read_clock(neighbor))
            if self._call(node, neighbor, self._can_meet(node, neighbor, at_s)):
                self.ask(node, neighbor, at_s, None)

    def _call(self, node: int, other: int, is_in_reach: bool = True) -> bool:
        """Let a node try to reach another, and tell its membership the outcome; return whether the other answers."""
        is_answered = is_in_reach and other not in self.down
        self.memberships[node].note_call(other, is_answered)
        return is_answered

    def _is_up(self, node: int, at_s: float) -> bool:
        return next_up_s(at_s, self._outages.get(node, ())) == at_s

    def _can_meet(self, node: int, neighbor: int, at_s: float) -> bool:
        return self.network.reachable_s(node, neighbor, at_s) == at_s

    def ask(self, node: int, neighbor: int, at_s: float, return_round: int | None) -> bool:
        """Let a node ask a neighbor for a new link; return whether the two are linked now.

        Args:
            return_round: the round from which a node that is down wants to take part again; None for a living node.
        """
        asking = self.memberships[node]
        edge = self._build_edge(node, neighbor)
        request = asking.request_link(neighbor) if return_round is None else asking.request_return(return_round)
        if request is None:
            return False
        answer = self.memberships[neighbor].answer_request(edge.other, request)
        is_linked = asking.take_answer(edge, request, answer)
        if is_linked:
            self._connect(edge, at_s)
        return is_linked

    def _build_edge(self, node: int, neighbor: int) -> SimulatedEdge:
        """Build both ends of a link that is not connected yet, and return the end of `node`."""
        edge = SimulatedEdge(self, node, neighbor)
        other = SimulatedEdge(self, neighbor, node)
        edge.other = other
        other.other = edge
        return edge

    def _connect(self, edge: SimulatedEdge, at_s: float) -> None:
        edge.end, edge.other.end = self.network.connect(edge.node, edge.neighbor, at_s)
        self._edges[edge.node, edge.neighbor] = edge
        self._edges[edge.neighbor, edge.node] = edge.other

    def _schedule_crashes(self, node: int, at_s: float) -> None:
        for outages in self._outages.get(node, ()):
            crash_s = outages.intervals.next_inside_s(at_s)
            self.queue.schedule(crash_s, Phase.ARRIVE, node, partial(self.crash, node))

    def crash(self, node: int, at_s: float) -> None:
        """End a node's process, and with it all that its membership knew."""
        self._go_down(node, at_s)
        self.memberships[node] = self._build_membership(node)

    def _go_down(self, node: int, at_s: float) -> None:
        if node in self.down:
            return
        self.time.log_event("down", node, at_s, rejoin="neighbor")
        self.down[node] = at_s
        self.queue.cancel_events(node)
        self._stop(node)
        self.memberships[node].drop_all()
        self.memberships[node].pop_lost_neighbors()
        for neighbor in self.memberships[node].edges:
            self.drop_unread(node, neighbor)
        self.inboxes[node].clear()
