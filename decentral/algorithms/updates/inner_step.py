"""The local step below an outer momentum mu: the optimizer's, without its own momentum, and at a smaller rate.

Outer momentum makes each step count 1 / (1 - mu) times. So that a rate that suits all-reduce on the n nodes that train
suits here:

    SGD with momentum beta     lr (1 - mu) / (1 - beta)       the same way for each gradient, in the end
    Adam and AdamW             lr (1 - mu) n^(1/3)            a node's gradient is noisier than the mean of n, so Adam
                                                              takes shorter steps along it; the power is fitted

Decoupled weight decay has no noise, so it is divided by n^(1/3), and weights shrink as under all-reduce. Decay that is
added to the gradient, as by SGD and by default by Adam, is a part of the loss. It stays, or the minimum would move.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.interface.peer import Peer

OUTER_MOMENTUM, SGD_OUTER_MOMENTUM = 0.8, 0.88
"""The defaults for Adam and AdamW, and for SGD. At 0.9, runs of few passes over non-IID data lose again."""


def has_known_momentum(optimizer: Optimizer) -> bool:
    """Whether an optimizer's momentum can move to the outer step."""
    return isinstance(optimizer, SGD | Adam | AdamW)


def compute_inner_settings(group: Mapping[str, Any], outer_momentum: float, nodes: int) -> dict[str, Any]:
    """Return the settings that replace those of a parameter group during a step."""
    if "betas" in group:
        noise_factor = nodes ** (1 / 3)
        settings = {"lr": group["lr"] * ((1 - outer_momentum) * noise_factor), "betas": (0.0, group["betas"][1])}
        if group["decoupled_weight_decay"]:
            settings["weight_decay"] = group["weight_decay"] / noise_factor
        return settings
    reach = (1 - group["dampening"]) / (1 - group["momentum"]) if 0 < group["momentum"] < 1 else 1
    return {"lr": group["lr"] * ((1 - outer_momentum) * reach), "momentum": 0}


@dataclass(frozen=True, kw_only=True)
class InnerStep(UpdateRule):
    """Changes the settings for the step only, so that schedulers and checkpoints see the user's."""

    reads_gradient: ClassVar[bool] = False

    outer_momentum: float

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        groups = state.local.groups
        inner = [compute_inner_settings(group, self.outer_momentum, peer.nodes - peer.absent) for group in groups]
        given = [{key: group[key] for key in settings} for group, settings in zip(groups, inner, strict=True)]
        try:
            for group, settings in zip(groups, inner, strict=True):
                group.update(settings)
            state.local.step(gradient)
        finally:
            for group, settings in zip(groups, given, strict=True):
                group.update(settings)
