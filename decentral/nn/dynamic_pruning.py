"""Dynamic pruning with feedback (DPF): the gradient of the pruned model updates the dense one.

With w the dense weights, g the minibatch gradient and m the mask that removes the fraction s_t of weights with the
smallest |w|:

    w+ = w - eta g(m w);    s_t = s (1 - (1 - min(1, t / ramp))^3)

`- eta g` represents the step of the optimizer. m is recomputed every p steps, so a pruned weight can become active
again. The deployed model is w with a new mask of sparsity s: it depends on w alone, so an averaged model is deployed in
the same way.

Reference: Lin et al. 2020 (arXiv:2006.07253). The equations are those of public implementations. Those implementations
use p = 16; the default here is 1, since in short runs pruned weights drift far while a mask is fixed.
"""

from dataclasses import dataclass
from math import inf
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from decentral.nn.sparsity import Sparsity, Weights, check_option


@dataclass(frozen=True)
class DynamicPruning(Sparsity):
    """Prunes the weights of smallest magnitude, and continues to train them.

    Args:
        amount: s, the sparsity. Of n weights, round(s n) are pruned; among equal weights, the first ones.
        every: p, number of steps between updates of the mask.
        ramp: steps over which the sparsity of training rises from 0 to s.
        per: whether weights are ranked across the whole model, or within each tensor.
    """

    amount: float = 0.9
    every: int = 1
    ramp: int = 0
    per: Literal["model", "tensor"] = "model"

    def __post_init__(self) -> None:
        check_option("amount", self.amount, 0 <= self.amount < 1, "a fraction from 0 to below 1, such as 0.9")
        check_option("every", self.every, self.every >= 1, "1 or more")
        check_option("ramp", self.ramp, self.ramp >= 0, "0 or more")
        check_option("per", self.per, self.per in ("model", "tensor"), "'model' or 'tensor'")

    def init_state(self, weights: Weights) -> dict[str, Tensor]:
        masks = {f"mask.{n}": torch.ones_like(weights[n], dtype=torch.bool) for n in self.select_names(weights)}
        return masks | {"period": torch.tensor(-1, device="cpu")}

    def substitute(self, weights: Weights, step: int, state: Weights) -> Weights:
        # Not `step % every == 0`: a node may compute several gradients in a step, or none.
        if (period := step // self.every) != state["period"].item():
            left = max(0.0, 1 - period * self.every / self.ramp) if self.ramp else 0.0
            for name, mask in self.compute_masks(weights, self.amount * (1 - left**3)).items():
                state[f"mask.{name}"].copy_(mask)
            state["period"].fill_(period)
        return {name: w.where(state[f"mask.{name}"], 0) for name, w in weights.items() if f"mask.{name}" in state}

    def deploy(self, weights: Weights) -> Weights:
        return {name: weights[name].where(mask, 0) for name, mask in self.compute_masks(weights, self.amount).items()}

    def compute_masks(self, weights: Weights, amount: float) -> dict[str, Tensor]:
        """Return the masks by parameter name. They are False for the pruned fraction of the weights."""
        masks: dict[str, Tensor] = {}
        for names in self._group_names(weights):
            values = torch.cat([weights[name].flatten() for name in names])
            mask = _mask_smallest(values, round(amount * len(values)))
            parts = torch.split(mask, [weights[name].numel() for name in names])
            masks |= {name: part.view(weights[name].shape) for name, part in zip(names, parts, strict=True)}
        return masks

    def count_pruned(self, weights: Weights) -> int:
        """Return how many weights `deploy` sets to 0."""
        return sum(round(self.amount * sum(weights[n].numel() for n in names)) for names in self._group_names(weights))

    def _group_names(self, weights: Weights) -> list[list[str]]:
        names = self.select_names(weights)
        return [names] if self.per == "model" else [[name] for name in names]


def _mask_smallest(values: Tensor, count: int) -> Tensor:
    """Return `(n,)`, False at exactly `count` of `values: (n,)`. NaN counts as largest, so that a divergence shows."""
    if count == 0:
        return torch.ones_like(values, dtype=torch.bool)
    magnitudes = values.abs().nan_to_num_(nan=inf)
    if magnitudes.is_cpu and magnitudes.dtype != torch.bfloat16:  # the same, several times as fast
        numbers = magnitudes.detach().numpy()
        largest = np.partition(numbers, count - 1)[count - 1]
        kept = numbers >= largest
        kept[np.flatnonzero(numbers == largest)[: count - np.count_nonzero(~kept)]] = False
        return torch.from_numpy(kept)
    threshold = magnitudes.kthvalue(count).values
    below, tied = magnitudes < threshold, magnitudes == threshold
    return ~(below | (tied & (tied.cumsum(0) <= count - below.sum())))
