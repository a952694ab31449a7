"""The update rule of `qg-dsgdm`, whose file has the equations."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from decentral.algorithms.rising_rate import Rescaling
from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.compression.fusion.fused_pass import begin_pass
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
        direction = local.decay_(gradient).contiguous()
        fused = begin_pass(state.x, torch.get_num_threads())
        if is_nesterov:  # g + beta (beta mhat + g)
            fused.scale(direction, direction, 1 + beta)
        fused.add_(direction, own.momentum, beta * beta if is_nesterov else beta)
        fused.scale(own.start, state.x)
        fused.add_(state.x, direction, -local.lr)
        fused.run()

    def observe(self, state: GossipState, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        own = state.rule
        fused = begin_pass(state.x, torch.get_num_threads())
        fused.add_(own.start, state.x, -1.0)
        fused.scale(own.momentum, own.momentum, self.mu)
        fused.add_(own.momentum, own.start, (1 - self.mu) / own.lr)
        fused.run()


def read_sgd_options(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a parameter group of SGD sets; none if it has no momentum."""
    return {"momentum": group["momentum"], "nesterov": group["nesterov"]} if group.get("momentum") else {}
