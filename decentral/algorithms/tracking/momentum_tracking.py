"""Momentum Tracking: gradient tracking of local momenta, so that non-IID data leaves no bias at any momentum.

With W the mixing matrix, eta the learning rate, g_i^k node i's gradient of round k at x_i^k, weight decay included:

    u_i = beta u_i + g_i;    x+ = W x - eta (u - c);    c+ = W (c - u) + u

This is computed with y = u - c, whose mean over all nodes equals the mean of u:

    y^k = W y^(k-1) + u^k - u^(k-1);    x+ = W x - eta y^k

so the message (x^k, y^(k-1)) is known before the gradient of round k, and the exchange overlaps with the gradient
computation. beta = 0 is gradient-tracking with order adapt-while-communicate. y and u are in units of gradients, so eta
may change.

The paper starts from u^0 = c^0 = (g - mean of all g) / (1 - beta), which takes an all-reduce. Here both start from 0,
which also satisfies sum_i (u_i - c_i) = 0, the only condition that the recursion needs.

Reference: Takezawa, Bao, Niwa, Sato and Yamada 2023 (arXiv:2209.15505), Algorithm 1.
"""

from dataclasses import dataclass, field
from typing import Annotated, ClassVar

import torch
from pydantic import Field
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
from decentral.interface.peer import Peer


@dataclass(slots=True)
class MomentumTrackingState(State):
    momentum: Tensor  # (d,) u
    tracked: Tensor  # (d,) y; between rounds that of the last round
    correction: Tensor  # (d,) -c, whose sum over all nodes is 0
    drift: Tensor  # (d,) scratch: the change by mixing
    flows: Flows = field(default_factory=dict)  # that make up the correction


@dataclass(frozen=True, kw_only=True)
class MomentumTracking(Algorithm):
    """Momentum Tracking (Takezawa et al. 2023): gradient tracking of local momenta. Each message has two vectors."""

    allows_extra_gossip: ClassVar[bool] = True
    needs_of_mixing: ClassVar[Guarantee] = Guarantee.LINEAR | Guarantee.KEPT_MEAN
    replaces_optimizer: ClassVar[bool] = True
    follows_resets: ClassVar[bool] = True
    survives: ClassVar[bool] = True

    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: decay of the local momenta."""

    def init(self, x: Tensor, peer: Peer) -> MomentumTrackingState:
        return MomentumTrackingState(
            x=x,
            local=self.local.bind(x, peer.layout),
            momentum=buffer(x),
            tracked=buffer(x),
            correction=correction_buffer(x),
            drift=buffer(x),
        )

    def forget(self, state: MomentumTrackingState, neighbor: int) -> None:
        take_back_flow_(state.correction, state.flows, neighbor)

    async def step(self, state: MomentumTrackingState, peer: Peer) -> Tensor:
        ticket = await peer.post((state.x, state.tracked))
        loss, gradient = await peer.gradient(state.x)
        state.momentum.mul_(self.momentum).add_(state.local.decay_(gradient))
        received = await peer.collect(ticket)
        add_correction_(state.correction, state.flows, peer, state.tracked, received, index=1)
        torch.add(state.correction, state.momentum, out=state.tracked)
        add_laplacian_(state.drift.zero_(), peer, state.x, received)
        peer.resets.find_overlapped(peer.round).zero_(state.drift)
        state.x.add_(state.tracked, alpha=-state.local.lr).add_(state.drift)
        return loss
