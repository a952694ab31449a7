"""Muon for whole models: torch's Muon for the matrices and AdamW for all other parameters, with one learning rate.

torch.optim.Muon accepts only matrices, not biases, norms and convolution kernels. Here its steps are scaled to the size
of AdamW's (`match_rms_adamw`, 0.2 sqrt(max(rows, columns)) lr), so that one learning rate and one learning-rate
schedule suit both. Embeddings and output layers are matrices too and get Muon, although Jordan recommends AdamW for
them.

References: Jordan et al. 2024, Muon (kellerjordan.github.io/posts/muon); Liu et al. 2025 (arXiv:2502.16982), section 2,
for the scale; Therien et al. 2025 (arXiv:2505.23725), MuLoCo, for Muon as the inner optimizer of DiLoCo.
"""

from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from decentral.optim.base import DenseOptimizer, Group
from decentral.patches.lazy_dynamo import take_step


class Muon(DenseOptimizer):
    """Updates matrices with Muon and other parameters with AdamW. A group with both is split in two, matrices first.

    Args:
        params: tensors or groups, with at least one matrix.
        lr, weight_decay: shared by Muon and AdamW; weight decay is decoupled.
        momentum: Muon's Nesterov momentum.
        ns_steps: Newton-Schulz iterations of Muon.
        betas, eps: options of AdamW.

    Raises:
        ValueError: no parameter is a matrix; use AdamW.
    """

    has_known_momentum = True  # streams may move a part of it to their outer step

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        weight_decay: float = 0.1,
        momentum: float = 0.95,
        ns_steps: int = 5,
        betas: tuple[float, float] = (0.9, 0.95),
        eps: float = 1e-8,
    ) -> None:
        if not hasattr(torch.optim, "Muon"):
            raise ValueError(f"Muon needs torch 2.9 or newer; this is {torch.__version__}")
        betas = (float(betas[0]), float(betas[1]))  # YAML and JSON give a list
        stand_in = [torch.zeros(1, 1, device="cpu")]  # each step gives the two parts their groups
        self._muon = torch.optim.Muon(
            stand_in, lr, weight_decay, momentum=momentum, ns_steps=ns_steps, adjust_lr_fn="match_rms_adamw"
        )
        self._adamw = torch.optim.AdamW(stand_in, lr, betas, eps, weight_decay)
        super().__init__(params, {"lr": lr})
        if not any(group["params"][0].ndim == 2 for group in self.param_groups):
            raise ValueError("found no parameter that is a matrix; Muon needs one: use torch.optim.AdamW")

    def add_param_group(self, param_group: Group) -> None:
        """Add a group for the matrices, and one for the other parameters."""
        given = param_group["params"]
        entries = [given] if isinstance(given, Tensor) else list(given)
        for part in (self._muon, self._adamw):
            own = [each for each in entries if self._select_part(each[1] if isinstance(each, tuple) else each) is part]
            if own:
                super().add_param_group(part.defaults | param_group | {"params": own})

    def _select_part(self, parameter: Tensor) -> torch.optim.Optimizer:
        return self._muon if parameter.ndim == 2 else self._adamw

    def _update(self) -> None:
        for group in self.param_groups:
            part = self._select_part(group["params"][0])
            part.param_groups, part.state = [group], self.state
            take_step(part)

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_muon": self._muon, "_adamw": self._adamw}
