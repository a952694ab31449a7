"""diffGrad: Adam that slows down where the gradient changes little. The package pytorch-optimizer takes the step.

    x -= lr sqrt(1 - beta2^t) / (1 - beta1^t) sigmoid(|g' - g|) m / (sqrt(v + 1e-15) + eps)

m and v are Adam's moments, g' is the gradient before g, at first 0, and t counts the steps of the group.

Reference: Dubey et al. 2019 (arXiv:1909.11015); the equation is that of the authors' code, but for the package's 1e-15.
"""

import pytorch_optimizer
from torch.optim.optimizer import ParamsT

from decentral.optim.packaged import PackagedAdam


class DiffGrad(PackagedAdam, pytorch_optimizer.DiffGrad):
    """Implements diffGrad.

    Args:
        weight_decouple: decay the weights as AdamW does, instead of adding the decay to the gradient.
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        weight_decouple: bool = False,
    ) -> None:
        pytorch_optimizer.DiffGrad.__init__(
            self, params, lr, betas, weight_decay=weight_decay, weight_decouple=weight_decouple, eps=eps
        )
