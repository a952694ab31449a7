"""Nodes agree on a round that none of them has begun, by notices between neighbors, whichever of them fail meanwhile.

A node that hears of a proposed round takes it, or its own next one if that is later, and does not go past it. With the
round it tells its neighbors a depth: all nodes within so many edges have taken that round. Its depth is one more than
the least of its neighbors', and no path has as many edges as there are nodes (Szymanski, Shi and Prywes 1985).
"""

from collections.abc import Callable, Iterable
from math import inf
from threading import Lock
from time import monotonic, sleep

from decentral.runtime.transport.edges import Edge
from decentral.runtime.transport.notices import Proposal

_NONE = Proposal(-1, -1)
_PAUSE_S = 1e-3


class RoundAgreement:
    """One node's part. Asynchronous runs have ends of segments in place of rounds.

    Args:
        nodes: their number.
        list_edges: returns the node's open links.
        lock: of those links.
    """

    def __init__(self, nodes: int, list_edges: Callable[[], Iterable[Edge]], lock: Lock) -> None:
        self._depth, self._list_edges, self._lock = nodes - 1, list_edges, lock
        self._own, self._next_round = _NONE, 0
        self._heard: dict[Edge, Proposal] = {}
        self._told: dict[Edge, Proposal] = {}

    def receive(self, edge: Edge, proposal: Proposal) -> None:
        """Handle a neighbor's notice; the caller has the lock."""
        self._heard[edge] = proposal
        if proposal.round > self._own.round:
            self._own = Proposal(max(proposal.round, self._next_round), 0)
        self._tell_neighbors()

    def propose(self, round: int) -> None:
        """Propose the node's next round, unless it knows of a proposal for that or a later one."""
        with self._lock:
            if round > self._own.round:
                self._own = Proposal(round, 0)
                self._tell_neighbors()

    def is_proposed(self, round: int) -> bool:
        """Whether the latest proposal is for this round."""
        return self._own.round == round

    def begin_round(self, round: int, timeout_s: float) -> bool:
        """Begin a round, and return whether it was agreed on; if it is proposed, wait for the decision first."""
        deadline = monotonic() + timeout_s
        while True:
            with self._lock:
                if self._own.round >= round:
                    self._tell_neighbors()  # some may have gone or come
                is_agreed = self._own == (round, self._depth)
                if is_agreed or self._own.round != round or monotonic() > deadline:
                    self._next_round = round + 1
                    return is_agreed
            sleep(_PAUSE_S)

    def _tell_neighbors(self) -> None:
        round, edges = self._own.round, [edge for edge in self._list_edges() if edge.heard_s < inf]
        self._heard = {edge: self._heard.get(edge, _NONE) for edge in edges}
        least = min((each.depth if each.round == round else -1 for each in self._heard.values()), default=self._depth)
        self._own = Proposal(round, max(self._own.depth, min(least + 1, self._depth)))
        for edge in edges:
            if self._told.get(edge) != self._own:
                edge.send(self._own)
        self._told = dict.fromkeys(edges, self._own)
