"""Gradient tracking (DSGT) in its three recursions: nodes step along y_i, which tracks the global mean gradient.

With W the mixing matrix, eta the learning rate and g_i^k node i's minibatch gradient of round k, at x_i^k:

    mixed                     x+ = W (x - eta y);   y+ = W y + g+ - g;      y^0 = g^0
    adapt-while-communicate   x+ = W x - eta y;     y+ = W y + g+ - g;      y^0 = g^0
    adapt-then-combine        x+ = W (x - eta y);   y+ = W (y + g+ - g);    y^0 = W g^0

`- eta y` represents the step of the local optimizer, with its momentum and weight decay, so y is in units of gradients
and a change of eta leaves it valid. In all three the mean of y is the mean of g in every round.

Messages are pairs (x or x - eta y, y). In adapt-while-communicate the pair is (x^k, y^(k-1)), known before the gradient
of round k, so the exchange overlaps with the gradient computation: y^k = W y^(k-1) + g^k - g^(k-1). Adapt-then-combine
exchanges twice, with one W.

References: Koloskova, Lin and Stich 2021 (arXiv:2202.03836), Algorithm 1, for mixed; Nedic, Olshevsky and Shi 2017
(arXiv:1607.03218), Algorithm 1 (DIGing), for adapt-while-communicate; Xu, Zhu, Soh and Xie 2015 (Aug-DGM, IEEE CDC),
eq. (6), for adapt-then-combine.
"""

from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from decentral.algorithms.tracking.laplacian_update import (
    Flows,
    add_correction_,
    add_laplacian_,
    correction_buffer,
    take_back_flow_,
)
from decentral.interface.algorithm import Algorithm, State, buffer
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import LossAndGradient, Peer

TrackingOrder = Literal["mixed", "adapt-then-combine", "adapt-while-communicate"]


@dataclass(slots=True)
class TrackingState(State):
    tracked: Tensor  # (d,) y; between rounds that of the last round
    correction: Tensor  # (d,) y - g, whose sum over all nodes is 0; each mixing adds W y - y
    drift: Tensor  # (d,) scratch: the change by mixing
    flows: Flows = field(default_factory=dict)  # that make up the correction


@dataclass(frozen=True, kw_only=True)
class GradientTracking(Algorithm):
    """Gradient tracking: each node steps along a running estimate of all nodes' mean gradient, which is mixed too."""

    allows_extra_gossip: ClassVar[bool] = True
    needs_of_mixing: ClassVar[Guarantee] = Guarantee.LINEAR | Guarantee.KEPT_MEAN
    allows_absence: ClassVar[bool] = True
    survives: ClassVar[bool] = True

    order: TrackingOrder = "mixed"
    """Which recursion to run. `adapt-then-combine` (Aug-DGM) exchanges twice per round. `adapt-while-communicate`
    (DIGing) overlaps communication with the gradient computation."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, graph]

    @property
    def follows_resets(self) -> bool:
        return self.order == "adapt-while-communicate"

    def init(self, x: Tensor, peer: Peer) -> TrackingState:
        local = self.local.bind(x, peer.layout)
        return TrackingState(x=x, local=local, tracked=buffer(x), correction=correction_buffer(x), drift=buffer(x))

    def forget(self, state: TrackingState, neighbor: int) -> None:
        take_back_flow_(state.correction, state.flows, neighbor)

    async def step(self, state: TrackingState, peer: Peer) -> Tensor:
        if self.order == "adapt-while-communicate":
            return await self._adapt_while_communicating(state, peer)
        loss, gradient = await self._estimate_gradient(state, peer)
        torch.add(state.correction, gradient, out=state.tracked)
        if self.order == "mixed":
            await self._step_mixed(state, gradient, peer)
        else:
            await self._adapt_then_combine(state, gradient, peer)
        return loss

    async def _step_mixed(self, state: TrackingState, gradient: Tensor, peer: Peer) -> None:
        # Pass a copy of y, which is sent below: the optimizer may overwrite its argument.
        state.local.step(gradient.copy_(state.tracked))
        received = await peer.exchange((state.x, state.tracked))
        state.x.add_(add_laplacian_(state.drift.zero_(), peer, state.x, received))
        add_correction_(state.correction, state.flows, peer, state.tracked, received, index=1)

    async def _adapt_then_combine(self, state: TrackingState, gradient: Tensor, peer: Peer) -> None:
        # The first round mixes like all others; Aug-DGM starts from y^0 = g^0 instead.
        received = await peer.exchange((state.tracked,))
        add_correction_(state.correction, state.flows, peer, state.tracked, received)
        torch.add(state.correction, gradient, out=state.tracked)
        state.local.step(gradient.copy_(state.tracked))
        await peer.mix_(state.x)

    async def _adapt_while_communicating(self, state: TrackingState, peer: Peer) -> Tensor:
        ticket = await peer.post((state.x, state.tracked))
        loss, gradient = await self._estimate_gradient(state, peer)
        received = await peer.collect(ticket)
        add_correction_(state.correction, state.flows, peer, state.tracked, received, index=1)
        torch.add(state.correction, gradient, out=state.tracked)
        add_laplacian_(state.drift.zero_(), peer, state.x, received)
        state.local.step(gradient.copy_(state.tracked))
        state.x.add_(peer.resets.find_overlapped(peer.round).zero_(state.drift))
        return loss

    def _estimate_gradient(self, state: Any, peer: Peer) -> Awaitable[LossAndGradient]:
        """Return the minibatch loss and the node's gradient at `state.x`, which the step may overwrite."""
        return peer.gradient(state.x)
