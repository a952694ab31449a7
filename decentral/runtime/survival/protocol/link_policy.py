"""The rules by which a `Membership` makes new links: whom it asks, whom it accepts, and from which round on.

A new link begins in a round that neither end has begun. A round has the same number at all nodes, so no two nodes can
wait for each other. Asynchronous runs count segments in place of rounds, and use a new link from the next step on.

The parts of a graph that has fallen apart go on at their own pace. When they meet, the part with the greater
`Standing` keeps its round, and of two equal parts the one that is further. A node of the other part leaves, and comes
back at that round, with a snapshot from there but its own model. Its neighbors then do the same.
"""

from collections.abc import Callable
from math import inf
from typing import Any, NamedTuple

import networkx as nx

from decentral.runtime.survival.protocol.bridges import Bridges
from decentral.runtime.survival.protocol.edge_table import EdgeTable
from decentral.runtime.survival.protocol.notices import LinkRequest, Standing
from decentral.runtime.survival.protocol.partitions import Census
from decentral.runtime.transport.state_transfer import NEVER, NOT_NOW

RETRY_INTERVAL_S = 0.5
"""Seconds between two attempts to link with a lost neighbor."""
CATCH_UP_S = 1.0
"""Seconds for which one part of a graph may wait for another part to reach its round."""


class Decision(NamedTuple):
    """What a node makes of a request for a link."""

    first_round: int  # in which the link is used; NOT_NOW or NEVER if the request is refused
    granted_incarnation: int  # of the node that asks
    rounds_to_skip: int | None = None  # given if this node must leave and take the other's round; may be negative


class LinkPolicy:
    """Decides on the new links of one node. It reads the membership's other parts, and changes none of them.

    Args:
        clock: returns seconds.
        spare_rounds: rounds between the next one and the first one of a new link, so that the neighbor can get ready.

    Attributes:
        round: the last round that the node has begun; -1 before its first.
        is_admitting: whether the node makes new links at present.
        is_asynchronous: whether the run has segments in place of rounds.
        standing: that of the node's part of the job.
    """

    def __init__(
        self,
        node: int,
        graph: nx.DiGraph,
        table: EdgeTable[Any],
        census: Census,
        bridges: Bridges,
        clock: Callable[[], float],
        spare_rounds: int,
    ) -> None:
        self._node = node
        self._nodes = len(graph)
        self._neighbors = list_neighbors(graph, node)
        self._table = table
        self._census = census
        self._bridges = bridges
        self._clock = clock
        self._spare_rounds = spare_rounds
        self.is_admitting = False
        self.is_asynchronous = False
        self.standing = Standing()
        self.round = -1
        self._next_round = 0  # the earliest that a new link can be used in
        self._rounds: float = 0  # of the whole run
        self._unanswered: set[int] = set()  # nodes that this one has asked for a link
        self._retry_at_s: dict[int, float] = {}  # by node, when it may be asked again
        self._wanted_bridges: set[int] = set()  # the result of `find_wanted_bridges`, which is slow
        self._wanted_at_s = -inf
        self._rounds_per_s = 0.0
        self._measured_round = 0  # at which `_rounds_per_s` was last measured
        self._measured_at_s = inf

    def begin_round(self, round: int, rounds: float | None, now_s: float) -> None:
        """Record that the node begins a step, and measure its pace; the arguments are those of `Membership.admit`."""
        self.is_asynchronous = rounds is None
        self.round = round
        self._next_round = round if rounds is None else round + 1
        self._rounds = inf if rounds is None else rounds
        elapsed_s = now_s - self._measured_at_s
        if not 0 <= elapsed_s < CATCH_UP_S:
            self._rounds_per_s = max((round - self._measured_round) / elapsed_s, 0.0)
            self._measured_round = round
            self._measured_at_s = now_s

    def note_return(self, first_round: int) -> None:
        """Record that the node is back: it asks its other neighbors at once, and skipped rounds are not its pace."""
        self._retry_at_s.clear()
        self._measured_round = first_round
        self._measured_at_s = self._clock()

    def find_wanted_bridges(self) -> set[int]:
        """Return the nodes to which this node should have bridges."""
        return self._bridges.find_wanted(self._table.lost, self._census.gone)

    def choose_needless_bridge(self) -> int:
        """Return the end of the bridge to close if the node has too many: the oldest unwanted one, or the oldest."""
        wanted = self.find_wanted_bridges()
        return min(self._bridges.weights, key=lambda end: end in wanted)

    def list_neighbors_to_ask(self) -> list[int]:
        """Return the lost neighbors and ends of missing bridges that are due for a call, and schedule the next one."""
        now_s = self._clock()
        if now_s >= self._wanted_at_s + RETRY_INTERVAL_S / 2:
            self._wanted_bridges = self.find_wanted_bridges()
            self._wanted_at_s = now_s
        candidates = sorted({*self._neighbors, *self._wanted_bridges} - self._table.quarantined)
        missing = filter(self._table.lacks_link, candidates)
        due = [neighbor for neighbor in missing if self._retry_at_s.get(neighbor, -inf) <= now_s]
        self._retry_at_s |= dict.fromkeys(due, now_s + RETRY_INTERVAL_S)
        return due

    def build_request(self, neighbor: int, incarnation: int) -> LinkRequest | None:
        """Return a request for a further link, which stays unanswered until `note_answer`; None if none is needed."""
        if not self.is_admitting or not self._table.lacks_link(neighbor):
            return None
        self._unanswered.add(neighbor)
        return LinkRequest(incarnation, self._next_round, False, *self.standing)

    def note_answer(self, neighbor: int) -> None:
        """Record that the request to a neighbor has been answered, or has failed."""
        self._unanswered.discard(neighbor)

    def find_refusal(self, caller: int) -> int | None:
        """Return NEVER or NOT_NOW if a calling node gets neither a snapshot nor a link; None if it may have them."""
        if caller in self._table.quarantined:
            return NEVER
        bridges = {*self._bridges.weights, *self._table.pending, caller}.difference(self._neighbors)
        room = self._bridges.count_room(self._table.lost)
        # One bridge too many is accepted, since it replaces a needless one in the next `Membership.admit`.
        has_room = caller in self._neighbors or (room > 0 and len(bridges) <= room + 1)
        return None if self.is_admitting and has_room else NOT_NOW

    def decide(self, caller: int, request: LinkRequest) -> Decision:
        """Decide on another node's request for a link."""
        last_edge = self._table.pending.get(caller) or self._table.current.get(caller)
        incarnation = request.incarnation
        if request.is_return and last_edge is not None:  # a new process may not know its earlier incarnations
            incarnation = max(incarnation, last_edge.incarnation + 1)
        if (refusal := self.find_refusal(caller)) is not None:
            return Decision(refusal, incarnation)
        if last_edge is not None and last_edge.is_open and last_edge.is_heard and last_edge.incarnation >= incarnation:
            return Decision(NOT_NOW, incarnation)  # the two have a link that works
        if caller in self._unanswered and self._node < caller:
            return Decision(NOT_NOW, incarnation)  # of two requests that cross, the lower node's holds
        lead = request.earliest_round - self._next_round  # rounds by which the caller is ahead
        if not request.is_return and self._is_of_distant_part(caller, lead, request.standing):
            # If this node's part keeps its round, its own request makes the caller follow.
            yields = (request.standing, lead) > (self.standing, 0)
            has_time = request.earliest_round + self._spare_rounds < self._rounds
            return Decision(NOT_NOW, incarnation, rounds_to_skip=lead if yields and has_time else None)
        return Decision(self._choose_first_round(request.earliest_round), incarnation)

    def _is_of_distant_part(self, caller: int, lead: int, standing: Standing) -> bool:
        """Whether a caller descends from another checkpoint, or is of another part and too far away to wait for."""
        if standing.resumed_step != self.standing.resumed_step:
            return True
        is_of_another_part = self._census.is_gone(caller) or caller not in self._neighbors
        awaited_rounds = self._rounds_per_s * CATCH_UP_S if standing == self.standing else 0
        largest_lead = 0 if self.is_asynchronous else awaited_rounds + self._nodes
        return is_of_another_part and abs(lead) > largest_lead

    def _choose_first_round(self, earliest_round: int) -> int:
        """Return the first round of a new link; NOT_NOW if the run ends before it, or the two are in other segments."""
        if self.is_asynchronous:
            return earliest_round if earliest_round == self._next_round else NOT_NOW
        first_round = max(self._next_round + self._spare_rounds, earliest_round)
        return first_round if first_round < self._rounds else NOT_NOW


def list_neighbors(graph: nx.DiGraph, node: int) -> list[int]:
    """Return the other nodes that an edge leads to from `node`, or from which one leads to it, in ascending order."""
    return sorted({*nx.all_neighbors(graph, node)} - {node})
