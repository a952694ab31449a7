"""SPARTA over gossip: in every round nodes mix a small random part of their models, the same part at all nodes.

With W the mixing matrix, eta the learning rate, g_i(.) node i's minibatch gradient and S_k the indices of round k:

    adapt-then-combine        y_i = x_i - eta g_i(x_i);   x_i+ = y_i outside S_k, sum_j w_ij y_j on it
    adapt-while-communicate   x_i+ = x_i - eta g_i(x_i) + (sum_j w_ij x_j - x_i) on S_k

`- eta g` represents the step of the local optimizer. S_k contains each index with probability p. It is drawn from the
run's seed and k, so no indices are sent. With p = 1 this is D-SGD in the order of the same name. Only the elements in
S_k are read, sent and written.

Reference: Beton et al. 2025, SPARTA (Sparse Parameter Averaging for Reduced-communication Training, MCDC workshop at
ICLR), with the mean over neighbors instead of the mean over all nodes.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.gossip import Gossip, OrderAfterGradient
from decentral.algorithms.mixers.exact import Exact
from decentral.algorithms.mixers.mixer import Mixer
from decentral.compression import RandomKey
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import Peer, Ticket
from decentral.primitives.random_words import place_stream
from decentral.primitives.selection import Part, draw_indices


@dataclass(slots=True)
class PartState:
    part: Tensor  # (k,) scratch: the numbers at S_k, which are sent


@dataclass(frozen=True, kw_only=True)
class RandomPart(Mixer):
    guarantees: ClassVar[Guarantee] = Exact.guarantees
    has_memory: ClassVar[bool] = False

    fraction: float

    def init(self, x: Tensor, peer: Peer) -> PartState:  # noqa: ARG002
        return PartState(x.new_zeros(max(1, int(self.fraction * x.numel()))))

    async def mix_(self, state: PartState, x: Tensor, peer: Peer, turn: int) -> None:
        indices = self._select_part(state, x, peer)
        x.index_copy_(0, indices, await peer.mix_(state.part, turn))

    async def start(self, state: PartState, x: Tensor, peer: Peer, turn: int) -> tuple[Tensor, Ticket]:
        return self._select_part(state, x, peer), await peer.post((state.part,), turn)

    async def apply_(self, state: PartState, x: Tensor, pending: tuple[Tensor, Ticket], peer: Peer, turn: int) -> None:
        indices, ticket = pending
        x.index_add_(
            0, indices, peer.drift(state.part, await peer.collect(ticket), turn, out=torch.empty_like(state.part))
        )

    def _select_part(self, state: PartState, x: Tensor, peer: Peer) -> Tensor:
        """Copy the numbers at S_k to `state.part`, and return S_k."""
        stream = place_stream(RandomKey.of(peer).shared_stream, x.device)
        indices = draw_indices(stream, (Part(0, x.numel(), state.part.numel()),))
        torch.index_select(x, 0, indices, out=peer.meter.mark(state.part))
        return indices


@dataclass(frozen=True, kw_only=True)
class Sparta(Gossip):
    """SPARTA (Beton et al. 2025) over gossip: in every round nodes mix a small random part of their models."""

    mixer_class: ClassVar[type[Mixer]] = RandomPart

    fraction: Annotated[float, Field(gt=0, le=1)] = 0.005
    """p: fraction of the model that is mixed in a round."""
    order: OrderAfterGradient = "adapt-then-combine"
    """Order of the local step and the mixing. `adapt-while-communicate` overlaps communication with the gradient
    computation."""
