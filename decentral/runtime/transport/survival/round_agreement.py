"""Nodes agree on a round that none of them has begun, by notices between neighbors, whichever of them fail meanwhile.

A node that hears of a proposed round takes it, or its own next one if that is later, and does not go past it. The first
node then sends a wave through the graph (Chang's echo algorithm, 1982): a node passes it on to all neighbors but the
one that it came from, and to that one once all others have sent it too. When the wave is back, all have taken the
round, and are told so. That is three notices over each link, however large the graph.

A node whose links change meanwhile begins a wave of a higher number, which replaces the others.
"""

from collections.abc import Sequence
from math import inf
from threading import Lock
from time import monotonic, sleep
from typing import Protocol

from decentral.runtime.transport.survival.edges import Edge
from decentral.runtime.transport.survival.notices import Proposal

_NONE = Proposal(-1)
_PAUSE_S = 1e-3


class Member(Protocol):
    """What an agreement needs of a node's `Membership`."""

    node: int

    def is_first(self) -> bool: ...

    @property
    def open_edges(self) -> Sequence[Edge]: ...


class RoundAgreement:
    """One node's part. Asynchronous runs have ends of segments in place of rounds.

    Args:
        nodes: their number.
        lock: of the member's links.
    """

    def __init__(self, nodes: int, member: Member, lock: Lock) -> None:
        self._nodes = nodes
        self._member = member
        self._lock = lock
        self._own = _NONE
        self._next_round = 0
        self._parent: Edge | None = None  # from which the wave came; None where it began
        self._waved = set[Edge]()  # the links of that time
        self._heard: dict[Edge, Proposal] = {}
        self._told: dict[Edge, Proposal] = {}

    def receive(self, edge: Edge, proposal: Proposal) -> None:
        """Handle a neighbor's notice; the caller has the lock."""
        self._heard[edge] = proposal
        if proposal.round > self._own.round:
            self._own = Proposal(max(proposal.round, self._next_round))
        if proposal.round == self._own.round and proposal > self._own:
            self._own, self._parent, self._waved = proposal, edge, self._list_edges()
        self._tell_neighbors()

    def propose(self, round: int) -> None:
        """Propose the node's next round, unless it knows of a proposal for that or a later one."""
        with self._lock:
            if round > self._own.round:
                self._own = Proposal(round)
                self._tell_neighbors()

    def is_proposed(self, round: int) -> bool:
        """Whether the latest proposal is for this round."""
        return self._own.round == round

    def begin_round(self, round: int, timeout_s: float) -> bool:
        """Begin a round, and return whether it was agreed on; if it is proposed, wait for the decision first."""
        began_s = monotonic()
        while True:
            waited_s = monotonic() - began_s
            with self._lock:
                if self._own.round >= round:  # neighbors may have gone or come, and the first node may be out of reach
                    self._tell_neighbors(leads=waited_s > timeout_s / 2 > 0)
                is_agreed = self._own.round == round and self._own.is_agreed
                if is_agreed or self._own.round != round or waited_s > timeout_s:
                    self._next_round = round + 1
                    return is_agreed
            sleep(_PAUSE_S)

    def _list_edges(self) -> set[Edge]:
        return {edge for edge in self._member.open_edges if edge.heard_s < inf}

    def _tell_neighbors(self, leads: bool = False) -> None:
        own = self._own
        edges = self._list_edges()
        if not own.is_agreed and (edges != self._waved if own.wave else leads or self._member.is_first()):
            own = own._replace(wave=(own.wave // self._nodes + 1) * self._nodes + self._member.node)
            self._parent = None
            self._waved = edges
        self._heard = {edge: self._heard.get(edge, _NONE) for edge in edges}
        is_back = all(heard == own for heard in self._heard.values())
        if own.wave and is_back and self._parent is None:
            own = Proposal(own.round, is_agreed=True)
        self._own, self._told = own, {edge: self._told.get(edge, _NONE) for edge in edges}
        for edge, told in self._told.items():
            if told != own and (edge is not self._parent or is_back or not own.wave):
                edge.send(own)
                self._told[edge] = own
