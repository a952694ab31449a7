"""SPARTA over gossip: in every round nodes mix a small random part of their models, the same part at all nodes.

With W the mixing matrix, eta the learning rate, g_i(.) node i's minibatch gradient and S_k the indices of round k:

    adapt-then-combine        y_i = x_i - eta g_i(x_i);   x_i+ = y_i outside S_k, sum_j w_ij y_j on it
    adapt-while-communicate   x_i+ = x_i - eta g_i(x_i) + (sum_j w_ij x_j - x_i) on S_k

`- eta g` stands for the step of the local optimizer. S_k has each index with probability p, by the run's seed and k, so
no index is sent. With p = 1 this is D-SGD in the order of the same name. Only numbers at S_k are read, sent and
written.

Reference: Beton et al. 2025, SPARTA (Sparse Parameter Averaging for Reduced-communication Training, MCDC workshop at
ICLR), with the mean over neighbors in place of that over all nodes.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from decentral.compression import RandomKey
from decentral.compression.random_k import draw_indices
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer


@dataclass(slots=True)
class SpartaState(State):
    part: Tensor  # (k,) scratch: the numbers at S_k, which are sent


@dataclass(frozen=True, kw_only=True)
class Sparta(Algorithm):
    """SPARTA (Beton et al. 2025) over gossip: in every round nodes mix a small random part of their models."""

    survives: ClassVar[bool] = True

    fraction: Annotated[float, Field(gt=0, le=1)] = 0.005
    """p: share of the model that is mixed in a round. All nodes draw the same indices, so none are sent."""
    order: Literal["adapt-then-combine", "adapt-while-communicate"] = "adapt-then-combine"
    """Order of the local step and the mixing; adapt-while-communicate sends while the gradient is computed."""

    @property
    def allows_extra_gossip(self) -> bool:
        return True

    @property
    def allows_robust_aggregation(self) -> bool:
        return True

    def init(self, x: Tensor, peer: Peer) -> SpartaState:
        count = max(1, int(self.fraction * x.numel()))
        return SpartaState(x=x, local=self.local.bind(x, peer.layout), part=x.new_zeros(count))

    async def step(self, state: SpartaState, peer: Peer) -> Tensor:
        indices = self._draw_indices(state, peer)
        peer.meter.mark(state.part)
        if self.order == "adapt-then-combine":
            loss = await self._local_step(state, peer)
            torch.index_select(state.x, 0, indices, out=state.part)
            await peer.mix_(state.part)
            state.x.index_copy_(0, indices, state.part)
            return loss
        torch.index_select(state.x, 0, indices, out=state.part)
        ticket = await peer.post((state.part,))
        loss = await self._local_step(state, peer)
        drift = peer.drift(state.part, await peer.collect(ticket), out=torch.empty_like(state.part))
        state.x.index_add_(0, indices, drift)
        return loss

    def _draw_indices(self, state: SpartaState, peer: Peer) -> Tensor:
        stream = RandomKey(peer.seed, peer.round, peer.node).shared_stream
        indices = draw_indices(state.x.numel(), state.part.numel(), stream)
        return torch.from_numpy(indices.astype(np.int64)).to(state.x.device)

    async def _local_step(self, state: SpartaState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        return loss
