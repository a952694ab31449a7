"""Under `survive`, nodes agree on the round of a checkpoint by notices between neighbors, whoever fails meanwhile.

A node that hears of a proposed round takes it, or its own next round if that is later, and does not go past it. The
node with the lowest number then sends a wave through the graph (Chang's echo algorithm, 1982). A node passes the wave
on to all neighbors but its parent, from which it came, and to its parent once all others have sent it too. When the
wave is back, all nodes have taken the round, and are told so. That is three notices over each link, however large the
graph. A node whose links change meanwhile begins a wave with a higher number, which replaces the others.
"""

from collections.abc import Sequence
from threading import Lock
from time import monotonic, sleep
from typing import Protocol

from decentral.runtime.coordination.stop import Stop
from decentral.runtime.survival.protocol.edges import Edge
from decentral.runtime.survival.protocol.notices import Proposal

_NO_PROPOSAL = Proposal(-1)
_PAUSE_S = 1e-3


class Member(Protocol):
    """What an agreement needs of a node's `Membership`."""

    node: int

    def is_first(self) -> bool: ...

    @property
    def open_edges(self) -> Sequence[Edge]: ...


class RoundAgreement(Stop):
    """One node's part in the agreement. Asynchronous runs have ends of segments in place of rounds.

    It alone agrees without the job's store while nodes fail and links change. For that a node goes on alone after a
    timeout, and only the latest proposal counts.

    Args:
        nodes: the number of nodes.
        lock: the lock of the membership.
        patience_s: how long the node waits for the decision on a proposed round.
    """

    def __init__(self, nodes: int, member: Member, lock: Lock, patience_s: float) -> None:
        self.patience_s = patience_s
        self._nodes = nodes
        self._member = member
        self._lock = lock
        self._proposal = _NO_PROPOSAL  # the highest that this node knows
        self._next_round = 0  # the first that this node has not begun
        self._parent: Edge | None = None  # from which the wave came; None if it began here
        self._wave_edges: set[Edge] = set()  # the node's links at the time of the wave
        self._heard: dict[Edge, Proposal] = {}  # the last proposal that came over each link
        self._told: dict[Edge, Proposal] = {}  # the last proposal that was sent over each link

    def receive(self, edge: Edge, proposal: Proposal) -> None:
        """Handle a neighbor's proposal, in the thread of its control link. The caller holds the lock."""
        self._heard[edge] = proposal
        if proposal.round > self._proposal.round:
            self._proposal = Proposal(max(proposal.round, self._next_round))
        if proposal.round == self._proposal.round and proposal > self._proposal:
            self._proposal = proposal
            self._parent = edge
            self._wave_edges = self._list_edges()
        self._tell_neighbors()

    def request(self, step: int) -> None:
        """Propose the node's next round, unless a proposal for it or for a later round is known."""
        with self._lock:
            if step > self._proposal.round:
                self._proposal = Proposal(step)
                self._tell_neighbors()

    def is_proposed(self, round: int) -> bool:
        """Whether the latest proposal is for this round."""
        return self._proposal.round == round

    def is_due(self, step: int) -> bool:
        """Begin a round, and return whether it was agreed on; if it is proposed, wait for the decision first."""
        began_s = monotonic()
        while True:
            waited_s = monotonic() - began_s
            with self._lock:
                if self._proposal.round >= step:  # neighbors may have gone or come
                    # After half of the time any node begins a wave, since the lowest node may be out of reach.
                    self._tell_neighbors(must_lead=0 < self.patience_s / 2 < waited_s)
                is_agreed = self._proposal.round == step and self._proposal.is_agreed
                if is_agreed or self._proposal.round != step or waited_s > self.patience_s:
                    self._next_round = step + 1
                    return is_agreed
            sleep(_PAUSE_S)

    def _list_edges(self) -> set[Edge]:
        return {edge for edge in self._member.open_edges if edge.is_heard}

    def _tell_neighbors(self, must_lead: bool = False) -> None:
        """Begin or complete a wave if one is due, and send each neighbor the proposal if it is to have it by now."""
        proposal = self._proposal
        edges = self._list_edges()
        if self._needs_new_wave(edges, must_lead):
            # The number is higher than that of the known wave, and no other node would choose it.
            wave = (proposal.wave // self._nodes + 1) * self._nodes + self._member.node
            proposal = proposal._replace(wave=wave)
            self._parent = None
            self._wave_edges = edges
        self._heard = {edge: self._heard.get(edge, _NO_PROPOSAL) for edge in edges}
        is_wave_back = all(heard == proposal for heard in self._heard.values())
        if proposal.wave and is_wave_back and self._parent is None:
            proposal = Proposal(proposal.round, is_agreed=True)
        self._proposal = proposal
        self._told = {edge: self._told.get(edge, _NO_PROPOSAL) for edge in edges}
        for edge, told in self._told.items():
            must_wait = edge is self._parent and proposal.wave and not is_wave_back  # the parent is answered last
            if told != proposal and not must_wait:
                edge.send(proposal)
                self._told[edge] = proposal

    def _needs_new_wave(self, edges: set[Edge], must_lead: bool) -> bool:
        if self._proposal.is_agreed:
            return False
        if self._proposal.wave:
            return edges != self._wave_edges
        return must_lead or self._member.is_first()
