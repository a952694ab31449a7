"""The rotational variant of Lion; see `rotational.py` for the update and its reference.

u = sign(beta1 m + (1 - beta1) g), and then m = beta2 m + (1 - beta2) g.
The angle is sqrt(pi lr weight_decay ((1 - beta1)^2 + beta1^2 (1 - beta2) / (1 + beta2))).
"""

from math import pi, sqrt
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.base import Group
from decentral.optim.rotational import RotationalOptimizer


class RotationalLion(RotationalOptimizer):
    """Implements the rotational variant of Lion.

    Args:
        lr, weight_decay: their product sets the angle; parameters that are not rotated use them as Lion does.
        angle_beta: decay of the mean size of a neuron's updates; with 0, all steps have the same angle.
        center: keep the mean of each neuron's weights at 0.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-4,
        betas: tuple[float, float] = (0.9, 0.99),
        weight_decay: float = 0.1,
        angle_beta: float = 0.9,
        center: bool = True,
    ) -> None:
        super().__init__(params, {"lr": lr, "betas": betas, "weight_decay": weight_decay}, angle_beta, center)

    def compute_angle(self, group: Group) -> float:
        beta1, beta2 = group["betas"]
        variance = (1 - beta1) ** 2 + beta1**2 * (1 - beta2) / (1 + beta2)
        return sqrt(pi * group["lr"] * group["weight_decay"] * variance)

    def _compute_direction(self, gradient: Tensor, state: dict[str, Any], group: Group) -> Tensor:
        if "exp_avg" not in state:
            state["exp_avg"] = torch.zeros_like(gradient)
        beta1, beta2 = group["betas"]
        blend = gradient.lerp(state["exp_avg"], beta1)
        state["exp_avg"].lerp_(gradient, 1 - beta2)
        # torch's sign of nan is 0, with which a diverged run would stand still unnoticed.
        return blend.where(blend.isnan(), blend.sign())
