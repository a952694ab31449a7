"""Trained rank pruning (TRP): weights are truncated to low rank during training, so that the last truncation is cheap.

With W = U diag(sigma) V^T a layer's matrix without singular values of 0, and g the minibatch gradient:

    W+ = W - eta (g(W) + lambda U V^T);    after every m-th step  W+ <- T(W+)

T keeps the fewest singular values whose squares make up the fraction `energy` of the sum of all squares. U V^T is a
subgradient of the nuclear norm, and `- eta` represents the step of the optimizer. The deployed model has T(W). A filter
is a matrix with a row for each output channel.

Reference: Xu et al. 2020 (arXiv:2004.14566). T and energy = 0.99 are as in the authors' code, which, in the version
that we read, truncates before every step; m = 20 and the channel-wise matrix were not checked against the paper.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.nn.sparsity import Sparsity, Weights, check_option


@dataclass(frozen=True)
class RankPruning(Sparsity):
    """Truncates the singular values of each weight every few steps.

    Args:
        energy: fraction of the sum of squared singular values that a truncation keeps.
        every: m, steps between truncations.
        nuclear: lambda, factor of the nuclear norm in the loss; above 0 it costs an SVD of each weight in every step.
    """

    changes_updates: ClassVar[bool] = True

    energy: float = 0.99
    every: int = 20
    nuclear: float = 0.0

    def __post_init__(self) -> None:
        check_option("energy", self.energy, 0 < self.energy <= 1, "a fraction above 0 and up to 1, such as 0.99")
        check_option("every", self.every, self.every >= 1, "1 or more")
        check_option("nuclear", self.nuclear, self.nuclear >= 0, "0 or more")

    @property
    def prunes_every(self) -> int | None:
        return self.every if self.energy < 1 else None

    def begin_update(self, weights: Weights, step: int, optimizer: Optimizer) -> Callable[[], None]:
        scale = getattr(optimizer, "grad_scale", None)  # GradScaler's, which a fused optimizer undoes in its step
        for name in self.select_names(weights) if self.nuclear else ():
            if (gradient := weights[name].grad) is not None:
                gradient.add_(_compute_subgradient(weights[name]), alpha=self.nuclear * float(scale or 1))

        def truncate() -> None:
            for name, truncated in self.deploy(weights).items() if (step + 1) % self.every == 0 else ():
                weights[name].copy_(truncated)

        return truncate

    def deploy(self, weights: Weights) -> Weights:
        return {name: _truncate(weights[name], self.energy) for name in self.select_names(weights)}


def _decompose(weight: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    # In float64, so that neither device nor number of threads is likely to change a rank.
    u, sigma, vt = torch.linalg.svd(weight.flatten(1).cpu().double(), full_matrices=False)
    return u, sigma, vt


def _truncate(weight: Tensor, energy: float) -> Tensor:
    if energy == 1 or not weight.isfinite().all():  # the next loss reports a divergence
        return weight.clone()
    u, sigma, vt = _decompose(weight)
    sums = sigma.square().cumsum(0)
    rank = int((sums < energy * sums[-1]).sum()) + 1
    return (u[:, :rank] * sigma[:rank] @ vt[:rank]).view(weight.shape).to(weight)


def _compute_subgradient(weight: Tensor) -> Tensor:
    if not weight.isfinite().all():
        return torch.zeros_like(weight)
    u, sigma, vt = _decompose(weight)
    # What a truncation has removed is left as rounding errors, whose directions mean nothing.
    rounding = torch.finfo(weight.dtype).eps + max(len(u), vt.shape[1]) * torch.finfo(sigma.dtype).eps
    rank = int((sigma > rounding * torch.linalg.vector_norm(sigma)).sum())
    return (u[:, :rank] @ vt[:rank]).view(weight.shape).to(weight)
