"""The update rule of `qg-dadam`, whose file has the equations."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.interface.algorithm import buffer
from decentral.interface.guarantees import EVERYTHING, Guarantee
from decentral.interface.peer import Layout, Peer

TINY = 1e-8
"""Added to a norm before dividing by it."""


@dataclass(slots=True)
class AdamBuffers:
    first: Tensor  # (d,) mhat; m of variant local
    second: Tensor  # (d,) vhat
    start: Tensor  # (d,) scratch: x before the round


@dataclass(frozen=True, kw_only=True)
class AdamRule(UpdateRule):
    """Adam with the moments of the model's whole change; an optimizer's own `betas` and `eps` replace the options."""

    guarantees: ClassVar[Guarantee] = EVERYTHING & ~Guarantee.ABSENCE
    replaces_optimizer: ClassVar[bool] = True
    observes_mixing: ClassVar[bool] = True

    beta1: float
    beta2: float
    epsilon: float
    variant: str

    def init(self, x: Tensor, peer: Peer) -> AdamBuffers:  # noqa: ARG002
        return AdamBuffers(buffer(x), buffer(x), buffer(x))

    def follow_jump(self, state: GossipState) -> None:
        state.rule.first.zero_()

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        own, local, t = state.rule, state.local, peer.round + 1
        beta1, beta2, epsilon, is_decoupled = self._read_options(state)
        if self.variant.startswith("normalized"):
            normalize_(gradient, peer.layout, by_columns=self.variant == "normalized-columns")
        own.start.copy_(state.x)
        if not is_decoupled:
            local.decay_(gradient)
        else:  # `decay_` tells by the gradient which parameters are unused
            state.x.add_(local.decay_(gradient.clone()).sub_(gradient), alpha=-local.lr)
        first = own.first.mul_(beta1) if self.variant == "local" else own.first * beta1
        first.add_(gradient, alpha=1 if self.variant == "sum" else 1 - beta1)
        second = (own.second * beta2).addcmul_(gradient, gradient, value=1 - beta2)
        denominator = second.div_(1 - beta2**t).sqrt_().add_(epsilon)
        state.x.addcdiv_(first, denominator, value=-local.lr / (1 - beta1**t))

    def observe(self, state: GossipState, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        own, (beta1, beta2, _, _) = state.rule, self._read_options(state)
        change = own.start.sub_(state.x)
        change.div_(peer.compute_norm(change) + TINY)
        if self.variant != "local":
            own.first.mul_(beta1).add_(change, alpha=1 - beta1)
        own.second.mul_(beta2).addcmul_(change, change, value=1 - beta2)

    def _read_options(self, state: GossipState) -> tuple[Any, ...]:
        return (*read_adam_options(state.local.settings).values(),) or (self.beta1, self.beta2, self.epsilon, False)


def read_adam_options(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a parameter group sets; none unless it is Adam's or AdamW's."""
    if "betas" not in group:
        return {}
    beta1, beta2 = map(float, group["betas"])
    is_decoupled = group["decoupled_weight_decay"]
    return {"beta1": beta1, "beta2": beta2, "epsilon": group["eps"], "decoupled_weight_decay": is_decoupled}


def normalize_(gradient: Tensor, layout: Layout, by_columns: bool = False) -> None:
    """Divide each output channel of `gradient: (d,)` by its norm; a block of one dimension is a single channel.

    Args:
        by_columns: divide the columns of blocks of two dimensions instead.
    """
    for block in layout:
        rows = block.of(gradient)
        takes_columns = by_columns and rows.dim() == 2
        rows = rows.view(rows.shape[0], -1) if rows.dim() > 1 else rows.view(1, -1)
        rows.div_(rows.norm(dim=0 if takes_columns else 1, keepdim=True) + TINY)
