"""AdaBelief: Adam that divides by the deviation of the gradients from their mean.

    m = beta1 m + (1 - beta1) g
    s = beta2 s + (1 - beta2) (g - m)^2 + eps
    x = (1 - lr weight_decay) x - lr m^ / (sqrt(s^) + eps)

m^ and s^ are m and s divided by 1 - beta^t, where t counts the steps of the group.

Reference: Zhuang et al. 2020 (arXiv:2010.07468); the equations are those of the authors' code.
"""

from math import sqrt

from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.adam_variant import AdamVariant, compute_rectification
from decentral.optim.base import Group


class AdaBelief(AdamVariant):
    """Implements AdaBelief.

    Args:
        eps: also added under the square root, so it corresponds to the square of Adam's `eps`.
        weight_decouple: False adds the weight decay to the gradient instead.
        rectify: scale the first steps as RAdam does, which the authors' package does by default.
    """

    _moments = ("exp_avg_var",)
    _unbatched = ("rectify", "ams_bound")

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-16,
        weight_decay: float = 0.0,
        weight_decouple: bool = True,
        rectify: bool = False,
    ) -> None:
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__(params, defaults | {"weight_decouple": weight_decouple, "rectify": rectify})

    def _move(self, x: Tensor, gradient: Tensor, moments: dict[str, Tensor], group: Group) -> None:
        (beta1, beta2), step, eps = group["betas"], group["step"], group["eps"]
        residual = gradient - moments["exp_avg"]
        self._scale_(moments["exp_avg_var"], beta2, group).addcmul_(residual, residual, value=1 - beta2).add_(eps)
        mean, variance = moments["exp_avg"], self._bound(moments, group)
        lr, correction = group["lr"], 1 - beta1**step
        if not group["rectify"]:
            x.addcdiv_(mean, variance.sqrt().div_(sqrt(1 - beta2**step)).add_(eps), value=-lr / correction)
        elif (factor := compute_rectification(beta2, step)) is not None:
            x.addcdiv_(mean, variance.sqrt().add_(eps), value=-lr * factor / correction)
        else:
            x.add_(mean, alpha=-lr / correction)
