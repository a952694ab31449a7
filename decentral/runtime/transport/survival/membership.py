"""Every decision of a node in a run that survives failures: a state machine over a clock and links, real or simulated.

How links end is in `losses`.

A node that is left out comes back like a new process: it asks a neighbor for a link, which grants it a new incarnation
and a first round that neither has begun. Then it asks its other neighbors. A round has the same number at all nodes, so
no two can wait for each other. Asynchronous runs have segments in place of rounds, and use a link from the next step.

The parts of a graph that has fallen apart go on at their own pace. When they meet, a node that is far behind leaves,
and comes back at the other part's round, with a snapshot from there but its own model; its neighbors then do the same.

Nothing here waits. Ranks feed it from their threads, under one lock (`surviving_neighbors`), and simulators from their
events (`simulator.cluster`).
"""

from collections.abc import Callable, Sequence
from math import inf

import networkx as nx

from decentral.config import Transport
from decentral.runtime.transport.survival.bridges import Bridges
from decentral.runtime.transport.survival.edges import Listener
from decentral.runtime.transport.survival.losses import E, Losses
from decentral.runtime.transport.survival.notices import (
    NEVER,
    NO_EXCHANGE,
    NOT_NOW,
    Departure,
    LinkAnswer,
    LinkRequest,
)

RETRY_INTERVAL_S = 0.5
"""Seconds between two attempts to link with a lost neighbor."""
CATCH_UP_S = 1.0
"""Seconds for which one part of a graph may wait for another to reach its round."""


class Membership(Losses[E]):
    """With which nodes one node links, and from which round on.

    Args:
        graph: directed, of all nodes.
        clock: returns seconds.
        spare_rounds: between the next round and the first one of a new link, so that the neighbor can get ready.
        bridge_weights: from `compute_bridge_weights`, if the graph is to heal.

    Attributes:
        guide: the neighbor whose round the node is to take, if it has left for that.
    """

    def __init__(
        self,
        node: int,
        graph: nx.DiGraph,
        transport: Transport,
        clock: Callable[[], float],
        listener: Listener,
        spare_rounds: int = 1,
        bridge_weights: Sequence[float] = (),
    ) -> None:
        super().__init__(node, graph, transport, clock, listener, Bridges(node, graph, bridge_weights, clock))
        self._spare_rounds = spare_rounds
        self._next_round = 0
        self._wanted, self._wanted_s = set[int](), -inf  # ends of bridges, and when they were found
        self._rounds: float | None = 0
        self._asked: set[int] = set()  # for a link, without an answer so far
        self._retry_s: dict[int, float] = {}
        self.guide: int | None = None
        self._pace, self._paced_at = 0.0, (0, inf)  # rounds a second; a round and its time

    def admit(self, round: int, rounds: float | None) -> list[E]:
        """Take and return the links that are used from now on; called before each step. Raises as `lose` does.

        Args:
            round: of that step; in an asynchronous run, the number of the segment.
            rounds: number of rounds of the run; None in an asynchronous run.
        """
        self._next_round = round + (rounds is not None)
        self._rounds = rounds
        self._is_admitting = not self.is_left_out
        now_s = self.activity.read_clock()
        (paced_round, paced_s) = self._paced_at
        if not 0 <= now_s - paced_s < CATCH_UP_S:
            self._pace = max((round - paced_round) / (now_s - paced_s), 0.0)
            self._paced_at = (round, now_s)
        if now_s >= self._census_due_s:
            self._check_connected()
        edges = self._take_new_edges(round)
        while len(self.bridges.weights) > self.bridges.count_room(self.lost):
            needless = min(self.bridges.weights, key=self._find_wanted().__contains__)
            self.edges[needless].send(Departure("", self.activity.begun))
            self._drop(needless)
        return edges

    def _find_wanted(self) -> set[int]:
        return self.bridges.find_wanted(self.lost, self._census.gone)

    def stop_admitting(self) -> list[E]:
        """Link with no further neighbor until the next `admit`; return the links that were agreed on."""
        self._is_admitting = False
        return self._take_new_edges(self._next_round - (self._rounds is not None))

    def _take_new_edges(self, round: int) -> list[E]:
        due = [edge for edge in self._new_edges.values() if edge.first_round <= round]
        for edge in due:
            if edge.neighbor in self.edges:  # if its failure has not been noticed yet
                self._drop(edge.neighbor)
            self.edges[edge.neighbor] = self._new_edges.pop(edge.neighbor)
            self.lost.discard(edge.neighbor)
            if edge.neighbor not in self.neighbors:
                self.bridges.use(edge.neighbor)
                self._listener.on_bridge(self.node, edge)
        return due

    def list_neighbors_to_ask(self) -> list[int]:
        """Return the nodes with which to try a link now: lost neighbors, and the ends of missing bridges."""
        if (now_s := self.activity.read_clock()) >= self._wanted_s + RETRY_INTERVAL_S / 2:
            self._wanted = self._find_wanted()
            self._wanted_s = now_s
        missing = filter(self._lacks_link, sorted({*self.neighbors, *self._wanted} - self.quarantined))
        due = [neighbor for neighbor in missing if self._retry_s.get(neighbor, -inf) <= now_s]
        self._retry_s |= dict.fromkeys(due, now_s + RETRY_INTERVAL_S)
        return due

    def note_call(self, other: int, is_answered: bool) -> None:
        """Record whether a node could be reached for a link."""
        self.bridges.note_call(other, is_answered)
        if not is_answered and self.bridges.count_room(self.lost) and self._lacks_link(other) and self.open_edges:
            self._spread(self._census.build_rumor(other, is_gone=True))

    def _lacks_link(self, other: int) -> bool:
        return (other in self.lost or other not in self.edges) and other not in self._new_edges

    def list_ways_back(self) -> list[int]:
        """Return the nodes that one which is left out may ask for its first link."""
        guides = () if self.guide is None else (self.guide,)
        return sorted({*self.neighbors, *guides, *self._find_wanted()} - self.quarantined)

    def request_return(self, earliest_round: int) -> LinkRequest:
        """Return the request for the first link of a node that is left out and has dropped all others."""
        self.incarnation += 1
        return LinkRequest(self.incarnation, earliest_round, True)

    def request_link(self, neighbor: int) -> LinkRequest | None:
        """Return the request for a further link, if it is still needed. Do not `admit` before `take_answer`."""
        if not self._is_admitting or not self._lacks_link(neighbor):
            return None
        self._asked.add(neighbor)
        return LinkRequest(self.incarnation, self._next_round, False)

    def find_refusal(self, neighbor: int) -> int | None:
        """Return why a neighbor gets neither a snapshot nor a link; None if it may."""
        if neighbor in self.quarantined:
            return NEVER
        bridges = {*self.bridges.weights, *self._new_edges, neighbor}.difference(self.neighbors)
        room = self.bridges.count_room(self.lost)  # one more replaces a needless one
        has_room = neighbor in self.neighbors or (room > 0 and len(bridges) <= room + 1)
        return None if self._is_admitting and has_room else NOT_NOW

    def answer_request(self, edge: E, request: LinkRequest) -> LinkAnswer:
        """Take a new link or not, which the caller then closes."""
        last = self._new_edges.get(edge.neighbor) or self.edges.get(edge.neighbor)
        # A new process may not know its earlier incarnations.
        granted = max(request.incarnation, last.incarnation + 1) if request.is_return and last else request.incarnation
        is_linked = last is not None and last.is_open and last.heard_s < inf and last.incarnation >= granted
        has_asked_too = edge.neighbor in self._asked and self.node < edge.neighbor  # then its own request holds
        first_round = self.find_refusal(edge.neighbor) or (
            NOT_NOW if is_linked or has_asked_too else self._choose_first_round(edge.neighbor, request)
        )
        if first_round >= 0:
            self._keep(edge, granted, first_round)
        return LinkAnswer(self.incarnation, first_round, granted)

    def _choose_first_round(self, neighbor: int, request: LinkRequest) -> int:
        earliest_round = request.earliest_round
        rounds = inf if self._rounds is None else self._rounds
        lead = earliest_round - self._next_round
        most = self._pace * CATCH_UP_S + self._nodes
        is_of_another_part = self._census.read_version(neighbor) % 2 or neighbor not in self.neighbors
        if is_of_another_part and not request.is_return and abs(lead) > (0 if self._rounds is None else most):
            if lead > 0 and earliest_round + self._spare_rounds < rounds:
                self.guide = neighbor
                unit = "segments" if self._rounds is None else "rounds"
                self.leave(f"it skips {lead} {unit} to meet node {neighbor}")
            return NOT_NOW  # if this node is ahead, its own request has that effect
        if self._rounds is None:
            return NOT_NOW if lead else earliest_round
        first_round = max(self._next_round + self._spare_rounds, earliest_round)
        return first_round if first_round < rounds else NOT_NOW

    def take_answer(self, edge: E, request: LinkRequest, answer: LinkAnswer | None) -> bool:
        """Take the answer to a request, or None if the link broke; return False if the caller is to close the link."""
        self._asked.discard(edge.neighbor)
        if answer is not None and answer.first_round == NEVER:
            self.quarantined.add(edge.neighbor)
        if answer is None or answer.first_round < 0 or self.is_left_out != request.is_return:
            return False
        if request.is_return:
            self.incarnation = answer.granted_incarnation
            self.is_left_out = False
            self.keeps_state = False
            self.activity.begin_exchange(NO_EXCHANGE)
            self._retry_s.clear()
            self.guide, self._paced_at = None, (answer.first_round, self.activity.read_clock())
            self.note(self._census.build_rumor(self.node, is_gone=False))
        self._keep(edge, answer.incarnation, answer.first_round)
        return True

    def _keep(self, edge: E, incarnation: int, first_round: int) -> None:
        if (replaced := self._new_edges.get(edge.neighbor)) is not None:
            self._close(replaced)
        edge.incarnation = incarnation
        edge.first_round = first_round
        edge.heard_s = self.activity.read_clock()
        self._new_edges[edge.neighbor] = edge
        for rumor in self._census.rumors:
            edge.send(rumor)
