"""diffGrad: Adam that slows down where the gradient changes little.

    x -= lr sqrt(1 - beta2^t) / (1 - beta1^t) sigmoid(|g' - g|) m / (sqrt(v + 1e-15) + eps)

m and v are Adam's moments, g' is the previous gradient (initially 0), and t counts the steps of the group.

Reference: Dubey et al. 2019 (arXiv:1909.11015); the equation is that of the authors' code, except for the 1e-15, which
comes from the package pytorch-optimizer.
"""

from math import sqrt

from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.adam_variant import AdamVariant, compute_rectification
from decentral.optim.base import Group


class DiffGrad(AdamVariant):
    """Implements diffGrad.

    Args:
        weight_decouple: decay the weights as AdamW does, instead of adding the decay to the gradient.
    """

    _moments = ("exp_avg_sq", "previous_grad")

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        weight_decouple: bool = False,
    ) -> None:
        defaults = {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay}
        super().__init__(params, defaults | {"weight_decouple": weight_decouple, "rectify": False})

    def _move(self, x: Tensor, gradient: Tensor, moments: dict[str, Tensor], group: Group) -> None:
        (beta1, beta2), step, eps = group["betas"], group["step"], group["eps"]
        self._scale_(moments["exp_avg_sq"], beta2, group).addcmul_(gradient, gradient, value=1 - beta2)
        mean, square, previous = moments["exp_avg"], self._bound(moments, group), moments["previous_grad"]
        lr, correction = group["lr"], 1 - beta1**step
        factor = compute_rectification(beta2, step) if group["rectify"] else sqrt(1 - beta2**step)
        if factor is None:
            x.add_(mean, alpha=-lr / correction)
        else:
            slowed_mean = previous.sub_(gradient).abs_().sigmoid_().mul_(mean)
            x.addcdiv_(slowed_mean, square.add(1e-15).sqrt_().add_(eps), value=-lr * factor / correction)
        previous.copy_(gradient)
