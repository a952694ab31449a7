"""Penalties that keep properties of a model's initial weights, without constraining the weights themselves.

References: Lewandowski et al. 2025 (arXiv:2406.06811), spectral; Lewandowski et al. 2023 (arXiv:2312.00246),
Wasserstein.
"""

from abc import ABC, abstractmethod
from typing import Literal

import torch
from torch import Tensor, nn


class Penalty(nn.Module, ABC):
    """The squared distance of some measure of each trainable parameter from its value at the start.

    Call it with the model, and add the result to the loss. Its `state_dict` holds the values at the start.
    """

    def __init__(self, model: nn.Module, strength: float = 1e-3) -> None:
        super().__init__()
        if not strength >= 0:
            raise ValueError(f"found strength {strength}; required: at least 0")
        self.strength = strength
        self._positions = [index for index, each in enumerate(model.parameters()) if each.requires_grad]
        if not self._positions:
            raise ValueError("found no trainable parameter; a penalty needs one")
        for index, (name, parameter) in enumerate(self._select(model)):
            self.register_buffer(f"target{index}", self._build_target(name, parameter.detach()).clone())

    def forward(self, model: nn.Module) -> Tensor:
        """Return the penalty `()` of the model that was given at first, or of a copy or wrapper of it."""
        pairs = zip(self._select(model), self.buffers(), strict=True)
        terms = [(self._measure(*named) - target).square().sum() for named, target in pairs]
        return self.strength * torch.stack(terms).sum()

    def _select(self, model: nn.Module) -> list[tuple[str, Tensor]]:
        named = [*model.named_parameters()]
        chosen = [named[position] for position in self._positions]
        # Copies, since sparsity points the parameters at other values before the backward pass.
        return [(name, each.to(torch.promote_types(each.dtype, torch.float32), copy=True)) for name, each in chosen]

    def _build_target(self, name: str, parameter: Tensor) -> Tensor:
        return self._measure(name, parameter)

    @abstractmethod
    def _measure(self, name: str, parameter: Tensor) -> Tensor: ...


class SpectralPenalty(Penalty):
    """Keeps the largest singular value of each layer near a target: `strength * sum (s^2 - target^2)^2`.

    s is the largest singular value of a matrix or flattened kernel, the norm of a bias, or each element of any other
    vector, such as the gains of a normalization layer.

    Args:
        toward: `start` for the model's current values; `one` for 1, and 0 for biases, as in the paper.
        iterations: number of power iterations; see `estimate_spectral_norm`.
    """

    def __init__(
        self,
        model: nn.Module,
        strength: float = 1e-3,
        toward: Literal["start", "one"] = "start",
        iterations: int | None = 8,
    ) -> None:
        if toward not in ("start", "one"):
            raise ValueError(f"found toward={toward!r}; required: 'start' or 'one'")
        if iterations is not None and iterations < 1:
            raise ValueError(f"found {iterations} iterations; required: at least 1, or None for exact values")
        self.toward, self.iterations = toward, iterations
        super().__init__(model, strength)

    def _build_target(self, name: str, parameter: Tensor) -> Tensor:
        start = self._measure(name, parameter)
        return start if self.toward == "start" else torch.full_like(start, 0 if _is_bias(name) else 1)

    def _measure(self, name: str, parameter: Tensor) -> Tensor:
        if _is_bias(name):
            return parameter.square().sum()
        is_matrix = parameter.ndim > 1
        return (estimate_spectral_norm(parameter.flatten(1), self.iterations) if is_matrix else parameter).square()


class WassersteinPenalty(Penalty):
    """Keeps the distribution of each parameter's values: `strength * sum (sort(w) - sort(w at the start))^2`."""

    def _measure(self, name: str, parameter: Tensor) -> Tensor:  # noqa: ARG002  all parameters are treated alike
        return parameter.flatten().sort(stable=True).values


def estimate_spectral_norm(matrix: Tensor, iterations: int | None = 8) -> Tensor:
    """Estimate the largest singular value `()` from below; its gradient is `u v^T` of the estimated singular vectors.

    The power method starts from the longest row in every call. The paper continues from the last step's vector, which
    would be that of another model where tokens or a server replace a node's.

    Args:
        iterations: of the power method; None for a singular value decomposition.
    """
    if iterations is None:
        # The decomposition raises an error for NaN; a model that has diverged shows in its loss.
        exact: Tensor = torch.linalg.svdvals(matrix.nan_to_num(0, 0, 0))[0]
        return exact
    with torch.no_grad():
        right = matrix.index_select(0, torch.linalg.vector_norm(matrix, dim=1).argmax()[None])[0]
        for _ in range(iterations):
            left = nn.functional.normalize(matrix @ right, dim=0)
            right = nn.functional.normalize(left @ matrix, dim=0)
    return left @ (matrix @ right)


def _is_bias(name: str) -> bool:
    return "bias" in name.rpartition(".")[2]
