"""PowerSGD: all-reduce SGD in which each matrix of the gradient is sent as two thin factors, with error feedback.

With g_i a matrix of node i's gradient, the mean over its last `every` minibatches:

    M_i = e_i + g_i                                        e = 0 at first
    P   = (1/n) sum_i M_i Q, made orthonormal              Q is random at first
    Q+  = (1/n) sum_i M_i^T P
    e_i+ = M_i - P P^T M_i;   x+ = x - eta P Q+^T

Both means are all-reduces. The first also carries the tensors that are not matrices, or are too small to factorize.
`- eta` represents the step of the local optimizer. `ddp` with `compression: low-rank` is torch's own implementation of
PowerSGD, and needs real processes. In virtual time, both all-reduces overlap with the backward pass, as they do in
torch.

Reference: Vogels, Karimireddy and Jaggi 2019 (arXiv:1905.13727), Algorithms 1 and 2.
"""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.averaging_method import AveragingMethod
from decentral.algorithms.compressed.low_rank_factors import (
    add_products,
    add_tensors_,
    compute_products,
    join_tensors,
    orthonormalize,
    split_layout,
)
from decentral.config.resolved_methods import given
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Block, Peer


@dataclass(slots=True)
class PowerSGDState(State):
    residual: Tensor  # (d,) e, plus the gradients since the last step
    right: Tensor | None = None  # Q^T of each matrix


@dataclass(frozen=True, kw_only=True)
class PowerSGD(AveragingMethod):
    """Centralized baseline: PowerSGD (Vogels et al. 2019), an all-reduce of low-rank factors of the gradients."""

    averages_gradients: ClassVar[bool] = True

    rank: Annotated[int, Field(ge=1, le=1024)] = 1
    """r: rank of the factors of each matrix."""
    every: Annotated[int, Field(ge=1)] = 1
    """Number of minibatches whose gradients a node accumulates before it communicates."""

    @property
    def needs_whole_model(self) -> bool:
        return True

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [*super().label(options, graph), *given(options, "rank")]

    def init(self, x: Tensor, peer: Peer) -> PowerSGDState:
        return PowerSGDState(x=x, local=self.local.bind(x, peer.layout), residual=buffer(x))

    async def step(self, state: PowerSGDState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.residual.add_(gradient, alpha=1 / self.every)
        if (peer.round + 1) % self.every == 0:
            mean = await self._average_residuals(state, peer)
            state.local.step(mean.to(gradient.dtype), alike=True)
        return loss

    async def _average_residuals(self, state: PowerSGDState, peer: Peer) -> Tensor:
        """Return the approximate mean `(d,)` of the nodes' residuals, and take what the node has sent from its own."""
        residual, purpose = state.residual, f"powersgd {peer.round}"
        layout = peer.layout or (Block("", (len(residual),), 0),)
        matrices, others = split_layout(layout, self.rank, sends_both=True)
        right = orthonormalize(state.right, residual, matrices, peer.seed, purpose, of_rows=False)
        own_left, whole = compute_products(residual, matrices, right, odd=False), join_tensors(residual, others)
        received = await self.average(torch.cat([own_left, whole]), peer)
        mean = torch.zeros_like(residual)
        add_tensors_(mean, others, received[len(own_left) :])
        add_tensors_(residual, others, -whole)
        if matrices:
            left = orthonormalize(received[: len(own_left)], residual, matrices, peer.seed, purpose, of_rows=True)
            own_right = compute_products(residual, matrices, left, odd=True)
            add_products(residual, matrices, own_right, left, odd=True, weight=-1.0)
            state.right = (await self.average(own_right, peer)).clone()
            add_products(mean, matrices, state.right, left, odd=True, weight=1.0)
        return mean
