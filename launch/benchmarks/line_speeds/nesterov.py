"""Nesterov's momentum around Adam. Streams have it as their outer step, so DDP may have it too."""

from collections.abc import Iterable

import torch
from torch import Tensor


class NesterovAdamW(torch.optim.AdamW):
    """With d the direction of AdamW without momentum: m <- b m + (1 - b) d, and x <- x - lr (b m + (1 - b) d)."""

    def __init__(
        self, params: Iterable[Tensor], lr: float, betas: tuple[float, float], weight_decay: float, fused: bool
    ) -> None:
        super().__init__(params, lr, (0.0, betas[1]), weight_decay=weight_decay, fused=fused)
        self._momentum = betas[0]

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        (group,) = self.param_groups
        starts = [x.clone() for x in group["params"]]
        super().step(closure)
        for x, start in zip(group["params"], starts, strict=True):
            direction = (start - x) / group["lr"]
            mean = self.state[x].setdefault("mean_direction", torch.zeros_like(x)).lerp_(direction, 1 - self._momentum)
            x.copy_(start - group["lr"] * direction.lerp_(mean, self._momentum))
