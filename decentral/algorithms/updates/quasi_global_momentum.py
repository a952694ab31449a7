"""The update rule of `qg-dsgdm`, whose file has the equations."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from decentral.algorithms.rising_rate import Rescaling
from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class MomentumBuffers:
    momentum: Tensor  # (d,) mhat
    start: Tensor  # (d,) scratch: x before the round
    lr: float = 0.0  # eta of the last round; 0 before the first


@dataclass(frozen=True, kw_only=True)
class MomentumRule(Rescaling, UpdateRule):
    """Momentum of the model's whole change; an optimizer's own `momentum` and `nesterov` replace the options."""

    replaces_optimizer: ClassVar[bool] = True
    observes_mixing: ClassVar[bool] = True

    momentum: float
    mu: float
    nesterov: bool

    def init(self, x: Tensor, peer: Peer) -> MomentumBuffers:  # noqa: ARG002
        return MomentumBuffers(buffer(x), buffer(x))

    def follow_jump(self, state: GossipState) -> None:
        state.rule.momentum.zero_()

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        own, local = state.rule, state.local
        beta, is_nesterov = read_sgd_options(local.settings).values() or (self.momentum, self.nesterov)
        self.follow_rate_(own, local.lr, own.momentum)
        direction = local.decay_(gradient)
        if is_nesterov:
            direction.mul_(1 + beta).add_(own.momentum, alpha=beta * beta)  # g + beta (beta mhat + g)
        else:
            direction.add_(own.momentum, alpha=beta)
        own.start.copy_(state.x)
        state.x.add_(direction, alpha=-local.lr)

    def observe(self, state: GossipState, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        own = state.rule
        own.momentum.mul_(self.mu).add_(own.start.sub_(state.x), alpha=(1 - self.mu) / own.lr)


def read_sgd_options(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a parameter group of SGD sets; none if it has no momentum."""
    return {"momentum": group["momentum"], "nesterov": group["nesterov"]} if group.get("momentum") else {}
