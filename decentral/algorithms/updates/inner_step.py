"""The local step below an outer momentum mu: the optimizer's, with less momentum of its own, and at a smaller rate.

Outer momentum makes each step count 1 / (1 - mu) times. So that a rate that suits all-reduce on the n nodes that train
suits here:

    SGD with momentum beta     lr (1 - mu) / (1 - beta)       the same way for each gradient, in the end
    Adam, AdamW and Muon       lr (1 - mu) n^(1/3)            a node's gradient is noisier than the mean of n, so they
                                                              take shorter steps along it; the power is fitted

Noise also shortens the steps of SGD if they are clipped, so the threshold gets the factor n^(1/3) (`clipping.py`).

Decoupled weight decay has no noise, so it is divided by n^(1/3), and weights shrink as under all-reduce. Decay that is
added to the gradient, as by SGD and by default by Adam, is a part of the loss. It stays, or the minimum would move.

SGD and Adam step without their own momentum. Muon needs its own, to take out noise before it orthogonalizes. So a model
with Muon has a smaller mu, and each of its optimizers keeps the rest b of its momentum: (1 - b) (1 - mu) = 1 - beta.

Two more rules keep a rate that is tuned to its limit from overshooting:

    the power of n grows from 0 to 1/3 in the first steps     the nodes' gradients nearly agree at first
    with whole passes, Adam keeps a third of beta             Nesterov's step hardly damps a gradient that alternates
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer

from decentral.algorithms.updates.clipping import ClipHistory
from decentral.algorithms.updates.update_rule import GossipState, UpdateRule
from decentral.interface.optimizer import list_joined_optimizers
from decentral.interface.peer import Peer

GroupKind = Literal["SGD", "Adam", "Muon"]

OUTER_MOMENTUM, SGD_OUTER_MOMENTUM = 0.8, 0.88
"""The defaults for Adam and AdamW, and for SGD. At 0.9, runs of few passes over non-IID data lose again."""
OUTER_MOMENTA = {"SGD": SGD_OUTER_MOMENTUM, "Adam": OUTER_MOMENTUM}
"""The same by the kind of a parameter group. A model has the smallest of its groups'."""
PASS_OUTER_MOMENTA = OUTER_MOMENTA | {"Adam": 0.9, "Muon": 0.5}
"""The same on a schedule of whole passes. These are short, and less momentum would not bear Adam's highest rates.
Muon gains only here, and is left alone under other streams."""
GROWTH_STEPS = 100
"""The steps in which the power of n grows."""
_KNOWN_CLASSES = (SGD, Adam, AdamW, getattr(torch.optim, "Muon", SGD))  # torch has a Muon since 2.9


def has_known_momentum(optimizer: Optimizer) -> bool:
    """Whether an optimizer's momentum can move to the outer step."""
    parts = list_joined_optimizers(optimizer)
    return all(isinstance(part, _KNOWN_CLASSES) or getattr(part, "has_known_momentum", False) for part in parts)


def classify_group(group: Mapping[str, Any]) -> GroupKind:
    """Return what steps a parameter group of an optimizer with a known momentum."""
    if "ns_coefficients" in group:
        return "Muon"
    return "Adam" if "betas" in group else "SGD"


def compute_noise_factor(nodes: float) -> float:
    """Return how much longer a node's gradient is taken to be than the mean of all nodes' gradients."""
    return float(nodes ** (1 / 3))


def _get_momentum(group: Mapping[str, Any]) -> Any:
    return group["betas"][0] if classify_group(group) == "Adam" else group["momentum"]


def compute_inner_settings(
    group: Mapping[str, Any], outer_momentum: float, nodes: float, rest: float = 0.0
) -> dict[str, Any]:
    """Return the settings that replace those of a parameter group during a step, in which its momentum is `rest`."""
    kind = classify_group(group)
    settings: dict[str, Any] = {"betas": (rest, group["betas"][1])} if kind == "Adam" else {"momentum": rest}
    if kind == "SGD":
        factor = _compute_reach(group["momentum"], group["dampening"]) / _compute_reach(rest, group["dampening"])
    else:
        factor = compute_noise_factor(nodes)
        if kind == "Muon" or group["decoupled_weight_decay"]:
            settings["weight_decay"] = group["weight_decay"] / factor
    return settings | {"lr": group["lr"] * ((1 - outer_momentum) * factor)}


def _compute_reach(momentum: float, dampening: float) -> float:
    """Return how many times SGD applies a gradient, over all later steps."""
    return (1 - dampening) / (1 - momentum) if 0 < momentum < 1 else 1


@dataclass(slots=True)
class InnerState:
    growth_steps: int = GROWTH_STEPS
    clips: ClipHistory | None = None  # None until the training loop has scaled a gradient


@dataclass(frozen=True, kw_only=True)
class InnerStep(UpdateRule):
    """Changes the settings for the step only, so that schedulers and checkpoints see the user's."""

    reads_gradient: ClassVar[bool] = False

    outer_momentum: float
    splits_momentum: bool = False  # as in a model with Muon
    has_whole_passes: bool = False

    def init(self, x: Tensor, peer: Peer) -> InnerState:  # noqa: ARG002
        return InnerState(growth_steps=1) if self.has_whole_passes and peer.has_trained() else InnerState()

    def compute_rest(self, group: Mapping[str, Any]) -> float:
        """Return the momentum with which a parameter group steps."""
        momentum = float(_get_momentum(group))
        if self.splits_momentum:
            return max((momentum - self.outer_momentum) / (1 - self.outer_momentum), 0.0)
        return momentum / 3 if self.has_whole_passes and classify_group(group) == "Adam" else 0.0

    def compute_settings(self, group: Mapping[str, Any], nodes: float) -> dict[str, Any]:
        """Return the settings that replace those of a parameter group during a step of so many nodes."""
        return compute_inner_settings(group, self.outer_momentum, nodes, self.compute_rest(group))

    def update_(self, state: GossipState, gradient: Tensor, peer: Peer, mixes: bool) -> None:  # noqa: ARG002
        nodes = peer.nodes - peer.absent
        if state.rule is None:  # as release 0.3 has saved it, whose runs began with the whole factor
            state.rule = InnerState(growth_steps=1)
        kept: InnerState = state.rule
        if (scaled := peer.pop_scaled_gradient()) is not None:
            kept.clips = kept.clips or ClipHistory.start_on(scaled.divisor.device)
            kept.clips.loosen_(scaled, compute_noise_factor(nodes))
        groups = state.local.groups
        growth = min((peer.round + 1) / kept.growth_steps, 1)
        inner = [self.compute_settings(group, nodes**growth) for group in groups]
        given = [{key: group[key] for key in settings} for group, settings in zip(groups, inner, strict=True)]
        try:
            for group, settings in zip(groups, inner, strict=True):
                group.update(settings)
            state.local.step(gradient)
        finally:
            for group, settings in zip(groups, given, strict=True):
                group.update(settings)
