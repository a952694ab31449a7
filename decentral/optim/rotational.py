"""Rotational optimizers: each neuron keeps its norm, and turns by the angle that weight decay would lead to in the end.

A neuron p is a row of a matrix or a filter, r its norm before the first step, and u the direction of the original
optimizer without learning rate and weight decay. With `center`, p and u first lose their means.

    p = r p / ||p||
    u = u - p <u, p> / r^2
    v = angle_beta v + (1 - angle_beta) ||u||^2
    p = p - angle r u / (sqrt(v / (1 - angle_beta^t)) + 1e-8)
    p = r p / ||p||

The authors center in the constructor; here the first step does. If gossip has changed a neuron's norm or mean since, a
step undoes at most angle r / 4 of that. Undoing all of it diverges under methods that apply a step late, or beside
their mixing: both then correct the same error.

Reference: Kosson et al. 2024 (arXiv:2305.17212); the equations are those of the authors' code.
"""

from abc import abstractmethod
from typing import Any

import torch
from torch import Tensor
from torch.linalg import vector_norm
from torch.optim.optimizer import ParamsT

from decentral.optim.base import DenseOptimizer, Group
from decentral.optim.options import DECAY, OptionError, check_options

_EPS = 1e-8
_RESTORED = 0.25
"""How far a step moves a neuron back to its norm and mean, at most, relative to how far it turns it."""


class RotationalOptimizer(DenseOptimizer):
    """Turns the weights of groups with weight decay.

    All other parameters take the original optimizer's step, and so do weights with a neuron that cannot turn: one that
    starts as zeros or has one input, and with `center` also one that starts as a constant or has two inputs.
    """

    def __init__(self, params: ParamsT, defaults: dict[str, Any], angle_beta: float, center: bool) -> None:
        super().__init__(params, {**defaults, "angle_beta": angle_beta, "center": center})
        if not any(group["weight_decay"] for group in self.param_groups):
            raise OptionError("found weight_decay=0; required: a number above 0, since it sets the angle of a step")

    @abstractmethod
    def compute_angle(self, group: Group) -> float:
        """Return the mean angle of a step with a group's present options, in radians."""

    @abstractmethod
    def _compute_direction(self, gradient: Tensor, state: dict[str, Any], group: Group) -> Tensor:
        """Advance the original optimizer's state, and return u."""

    def _step_plainly(self, x: Tensor, gradient: Tensor, group: Group) -> None:
        direction = self._compute_direction(gradient, self.state[x], group)
        x.mul_(1 - group["lr"] * group["weight_decay"]).add_(direction, alpha=-group["lr"])

    def _check(self, options: Group) -> None:
        check_options(options, angle_beta=DECAY)

    def _update(self) -> None:
        for group, x, gradient in self._iterate_gradients():
            state = self.state[x]
            if not state and group["weight_decay"] and _can_turn(x, group["center"]):
                norm = _compute_norms(x.flatten(1))
                state.update(norm=norm, update_square=torch.zeros_like(norm))
            state["step"] = state.get("step", 0) + 1
            if "norm" in state:
                self._turn(x, self._compute_direction(gradient, state, group), group)
            else:
                self._step_plainly(x, gradient, group)

    def _turn(self, x: Tensor, direction: Tensor, group: Group) -> None:
        state, beta, angle = self.state[x], group["angle_beta"], self.compute_angle(group)
        p, u = x.flatten(1), direction.flatten(1)
        if group["center"]:
            p, u = p - p.mean(1, keepdim=True), u - u.mean(1, keepdim=True)
        p = _normalize(p)
        u = u.addcmul(p, (u * p).sum(1, keepdim=True), value=-1)
        square = state["update_square"].lerp_(u.square().sum(1, keepdim=True), 1 - beta)
        size = (square / (1 - beta ** state["step"])).sqrt_().add_(max(_EPS, torch.finfo(x.dtype).tiny))
        turned = _normalize(p.addcdiv(u, size, value=-angle)).mul_(state["norm"])
        if state["step"] > 1:
            offset = x.flatten(1).addcmul(p, state["norm"], value=-1)
            length = _compute_norms(offset)
            turned.addcmul_(offset, length.sub(state["norm"], alpha=_RESTORED * angle).relu_().div_(length))
        x.copy_(turned.reshape(x.shape))


def _normalize(rows: Tensor) -> Tensor:
    return rows / _compute_norms(rows)


def _compute_norms(rows: Tensor) -> Tensor:
    norms: Tensor = vector_norm(rows, dim=1, keepdim=True)
    return norms.clamp_min_(torch.finfo(rows.dtype).tiny)


def _can_turn(x: Tensor, center: bool) -> bool:
    if x.ndim < 2 or x.shape[1:].numel() < 2 + center:
        return False
    rows = x.flatten(1)
    return bool((rows != (rows[:, :1] if center else 0)).any(1).all())
