"""The rotational variant of SGD with momentum; see `rotational.py` for the update and its reference.

u = momentum u + g, and the angle is sqrt(2 lr weight_decay / (1 + momentum)).
"""

from math import sqrt
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.base import Group, add_weight_decay
from decentral.optim.rotational import RotationalOptimizer


class RotationalSGD(RotationalOptimizer):
    """Implements the rotational variant of SGD with momentum.

    Args:
        lr, weight_decay: their product sets the angle; parameters that are not rotated use them as SGD does.
        angle_beta: decay of the mean size of a neuron's updates; with 0, all steps have the same angle.
        center: keep the mean of each neuron's weights at 0.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 0.1,
        momentum: float = 0.9,
        weight_decay: float = 1e-4,
        angle_beta: float = 0.9,
        center: bool = True,
    ) -> None:
        super().__init__(params, {"lr": lr, "momentum": momentum, "weight_decay": weight_decay}, angle_beta, center)

    def compute_angle(self, group: Group) -> float:
        return sqrt(2 * group["lr"] * group["weight_decay"] / (1 + group["momentum"]))

    def _compute_direction(self, gradient: Tensor, state: dict[str, Any], group: Group) -> Tensor:
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(gradient)
        momentum: Tensor = state["momentum_buffer"]
        return momentum.mul_(group["momentum"]).add_(gradient)

    def _step_plainly(self, x: Tensor, gradient: Tensor, group: Group) -> None:
        x.add_(self._compute_direction(add_weight_decay(gradient, x, group), self.state[x], group), alpha=-group["lr"])
