"""The rotational variant of AdamW; see `rotational.py` for the update and its reference.

u is Adam's direction, and the angle is sqrt(2 lr weight_decay (1 - beta1) / (1 + beta1)).
"""

from math import sqrt
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.base import Group, compute_adam_direction
from decentral.optim.rotational import RotationalOptimizer


class RotationalAdamW(RotationalOptimizer):
    """Implements the rotational variant of AdamW.

    Args:
        lr, weight_decay: their product sets the angle; parameters that are not rotated use them as AdamW does.
        angle_beta: decay of the mean size of a neuron's updates; with 0, all steps have the same angle.
        center: keep the mean of each neuron's weights at 0.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.01,
        angle_beta: float = 0.9,
        center: bool = True,
    ) -> None:
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__(params, defaults, angle_beta, center)

    def compute_angle(self, group: Group) -> float:
        beta1, _ = group["betas"]
        return sqrt(2 * group["lr"] * group["weight_decay"] * (1 - beta1) / (1 + beta1))

    def _compute_direction(self, gradient: Tensor, state: dict[str, Any], group: Group) -> Tensor:
        if "exp_avg" not in state:
            state.update(exp_avg=torch.zeros_like(gradient), exp_avg_sq=torch.zeros_like(gradient))
        return compute_adam_direction(gradient, state["exp_avg"], state["exp_avg_sq"], state["step"], group)
