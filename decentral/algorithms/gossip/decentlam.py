"""DecentLaM: heavy-ball momentum along the whole change that a D-SGD round makes, so that momentum adds no bias.

With W the mixing matrix, eta the learning rate and g_i node i's minibatch gradient at x_i, weight decay included:

    gt_i = (x_i - sum_j w_ij (x_j - eta g_j)) / eta
    m_i+ = beta m_i + gt_i                                      m = 0 before the first round
    x_i+ = x_i - eta m_i+

computed as x+ = W (x - eta g) - eta beta m, which needs no division. Local momentum multiplies the bias of unequal data
by 1/(1 - beta)^2; here the fixed point is that of D-SGD for every beta. m is in units of gradients, and
scaled down if eta rises (`rising_rate`).

Reference: Yuan, Chen, Huang, Zhang, Pan, Xu and Yin 2021 (arXiv:2104.11981), Algorithm 2.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.quasi_global_momentum import MomentumState
from decentral.algorithms.rising_rate import RescalingMethod
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer
from decentral.topology.stochastic_matrices import MatrixKind


@dataclass(frozen=True, kw_only=True)
class DecentLaM(RescalingMethod):
    """DecentLaM (Yuan et al. 2021): momentum that adds no bias, whatever its size; for large batches."""

    mixing: ClassVar[MatrixKind] = "symmetric"
    replaces_optimizer: ClassVar[bool] = True
    survives: ClassVar[bool] = True

    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: decay of the momentum buffer."""

    @property
    def allows_extra_gossip(self) -> bool:
        return True

    @property
    def allows_robust_aggregation(self) -> bool:
        return True

    def init(self, x: Tensor, peer: Peer) -> MomentumState:
        return MomentumState(x=x, local=self.local.bind(x, peer.layout), momentum=buffer(x), half=buffer(x))

    async def step(self, state: MomentumState, peer: Peer) -> Tensor:
        x, m = state.x, state.momentum
        loss, gradient = await peer.gradient(x)
        lr = self.follow_rate_(state, m)
        torch.add(x, state.local.decay_(gradient), alpha=-state.local.lr, out=state.half)
        await peer.mix_(peer.meter.mark(state.half))
        change = x.sub_(state.half)  # eta gt
        torch.add(state.half, m, alpha=-lr * self.momentum, out=state.half)
        m.mul_(self.momentum).add_(change, alpha=1 / lr)
        x.copy_(state.half)
        return loss
