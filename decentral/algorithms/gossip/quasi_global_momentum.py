"""Quasi-global momentum, QG-DSGDm and QG-DSGDm-N: the buffer averages the models' total change, mixing included.

With W the mixing matrix, eta the learning rate, g_i node i's minibatch gradient at x_i, weight decay included:

    m_i   = beta mhat_i + g_i
    d_i   = m_i                                               heavy ball, QG-DSGDm
            g_i + beta m_i                                    Nesterov, QG-DSGDm-N
    x_i+  = sum_j w_ij (x_j - eta d_j)
    mhat+ = mu mhat + (1 - mu) (x - x+) / eta                 mhat = 0 before the first round

x - x+ contains the neighbors' steps, so mhat points where all nodes go. It is in units of gradients: the difference is
divided by the learning rate of its round, so it stays valid if eta falls; if eta rises, it is scaled down
(`rising_rate`). mu = 1 is D-SGD.

Reference: Lin, Karimireddy, Stich and Jaggi 2021 (arXiv:2102.04761), Algorithm 1.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.rising_rate import RescalingMethod
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class MomentumState(State):
    momentum: Tensor  # (d,) mhat
    half: Tensor  # (d,) scratch: x - eta d, which is sent, then x+
    lr: float = 0.0  # eta of the last round; 0 before the first


@dataclass(frozen=True, kw_only=True)
class QuasiGlobalMomentum(RescalingMethod):
    """QG-DSGDm (Lin et al. 2021): momentum from the difference of mixed models, which points where all nodes go."""

    replaces_optimizer: ClassVar[bool] = True
    survives: ClassVar[bool] = True

    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: weight of the buffer in a step."""
    mu: Annotated[float, Field(ge=0, le=1)] = 0.9
    """Decay of the buffer per round."""
    nesterov: bool = True
    """Whether to use Nesterov's form, QG-DSGDm-N, instead of heavy ball, QG-DSGDm."""

    @property
    def allows_extra_gossip(self) -> bool:
        return True

    @property
    def allows_robust_aggregation(self) -> bool:
        return True

    def init(self, x: Tensor, peer: Peer) -> MomentumState:
        return MomentumState(x=x, local=self.local.bind(x, peer.layout), momentum=buffer(x), half=buffer(x))

    async def step(self, state: MomentumState, peer: Peer) -> Tensor:
        x, mhat, beta = state.x, state.momentum, self.momentum
        loss, gradient = await peer.gradient(x)
        lr = self.follow_rate_(state, mhat)
        direction = state.local.decay_(gradient)
        if self.nesterov:
            direction.mul_(1 + beta).add_(mhat, alpha=beta * beta)  # g + beta (beta mhat + g)
        else:
            direction.add_(mhat, alpha=beta)
        torch.add(x, direction, alpha=-state.local.lr, out=state.half)
        await peer.mix_(peer.meter.mark(state.half))
        mhat.mul_(self.mu).add_(x.sub_(state.half), alpha=(1 - self.mu) / lr)
        x.copy_(state.half)
        return loss
