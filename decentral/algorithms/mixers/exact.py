"""Exact gossip: x_i <- sum_j w_ij x_j, with whole models as messages."""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.mixers.mixer import Mixer
from decentral.interface.guarantees import EVERYTHING, Guarantee
from decentral.interface.peer import Peer, Ticket


@dataclass(slots=True)
class ExactState:
    drift: Tensor | None = None  # (d,) scratch of overlapped rounds: the change, until the local step is taken


@dataclass(frozen=True, kw_only=True)
class Exact(Mixer):
    """The weighted mean of the neighbors' whole models, as in dsgd."""

    guarantees: ClassVar[Guarantee] = EVERYTHING & ~(Guarantee.ROUNDING | Guarantee.ERROR_FEEDBACK)
    has_memory: ClassVar[bool] = False

    def init(self, x: Tensor, peer: Peer) -> ExactState:  # noqa: ARG002
        return ExactState()

    async def mix_(self, state: ExactState, x: Tensor, peer: Peer, turn: int) -> None:  # noqa: ARG002
        await peer.mix_(x, turn)

    async def start(self, state: ExactState, x: Tensor, peer: Peer, turn: int) -> Ticket:
        if state.drift is None:
            state.drift = x.new_zeros(x.shape)  # a checkpoint may come before `wait`
        return await peer.post((x,), turn)

    async def wait(self, state: ExactState, x: Tensor, pending: Ticket, peer: Peer, turn: int) -> Tensor:
        assert state.drift is not None
        return peer.drift(x, await peer.collect(pending), turn, out=state.drift)

    async def apply_(self, state: ExactState, x: Tensor, pending: Tensor, peer: Peer, turn: int) -> None:  # noqa: ARG002
        x.add_(peer.resets.find_overlapped(peer.round).zero_(pending))
