"""DecentLaM: heavy-ball momentum along the whole change that a D-SGD round makes, so that momentum adds no bias.

With W the mixing matrix, eta the learning rate and g_i node i's minibatch gradient at x_i, weight decay included:

    gt_i = (x_i - sum_j w_ij (x_j - eta g_j)) / eta
    m_i+ = beta m_i + gt_i                                      m = 0 before the first round
    x_i+ = x_i - eta m_i+

This is computed as x+ = W (x - eta g) - eta beta m, which needs no division. Local momentum multiplies the bias of
non-IID data by 1/(1 - beta)^2; here the fixed point is that of D-SGD for every beta. m is in units of gradients, and
scaled down if eta rises (`rescale`).

Reference: Yuan, Chen, Huang, Zhang, Pan, Xu and Yin 2021 (arXiv:2104.11981), Algorithm 2.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.rising_rate import Rescaling
from decentral.algorithms.updates.quasi_global_momentum import MomentumBuffers
from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.interface.algorithm import buffer
from decentral.interface.guarantees import EVERYTHING, Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.topology.stochastic_matrices import MatrixKind


@dataclass(frozen=True, kw_only=True)
class DecentLaMRule(Rescaling, UpdateRule):
    guarantees: ClassVar[Guarantee] = EVERYTHING & ~Guarantee.ABSENCE
    limits: ClassVar[Limits] = {
        Guarantee.ABSENCE: ("includes the mixing in its momentum, and diverges if neighbors change")
    }
    replaces_optimizer: ClassVar[bool] = True
    observes_mixing: ClassVar[bool] = True

    momentum: float

    def init(self, x: Tensor, peer: Peer) -> MomentumBuffers:  # noqa: ARG002
        return MomentumBuffers(buffer(x), buffer(x))

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        self.follow_rate_(state.rule, state.local.lr, state.rule.momentum)
        state.rule.start.copy_(state.x)
        state.x.add_(state.local.decay_(gradient), alpha=-state.local.lr)

    def observe(self, state: GossipState, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        m, lr = state.rule.momentum, state.rule.lr
        change = state.rule.start.sub_(state.x)  # eta gt
        state.x.add_(m, alpha=-lr * self.momentum)
        m.mul_(self.momentum).add_(change, alpha=1 / lr)


@dataclass(frozen=True, kw_only=True)
class DecentLaM(Rescaling, Gossip):
    """DecentLaM (Yuan et al. 2021): momentum that adds no bias, whatever its size; for large batches."""

    rule_class: ClassVar[type[UpdateRule]] = DecentLaMRule
    mixing: ClassVar[MatrixKind] = "symmetric"

    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: decay of the momentum buffer."""
