"""AdaBelief: Adam that divides by how far gradients lie from their mean. The package pytorch-optimizer takes the step.

    m = beta1 m + (1 - beta1) g
    s = beta2 s + (1 - beta2) (g - m)^2 + eps
    x = (1 - lr weight_decay) x - lr m^ / (sqrt(s^) + eps)

m^ and s^ are m and s divided by 1 - beta^t, where t counts the steps of the group.

Reference: Zhuang et al. 2020 (arXiv:2010.07468); the equations are those of the authors' code.
"""

import pytorch_optimizer
from torch.optim.optimizer import ParamsT

from decentral.optim.packaged import PackagedAdam


class AdaBelief(PackagedAdam, pytorch_optimizer.AdaBelief):
    """Implements AdaBelief.

    Args:
        eps: it is added under the root too, so it compares with the square of Adam's.
        weight_decouple: False adds the weight decay to the gradient instead.
        rectify: scale the first steps as RAdam does, which the authors' package does by default.
    """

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
        pytorch_optimizer.AdaBelief.__init__(
            self,
            params,
            lr,
            betas,
            weight_decay=weight_decay,
            weight_decouple=weight_decouple,
            rectify=rectify,
            eps=eps,
        )
