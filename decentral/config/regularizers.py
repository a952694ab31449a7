"""The sections of `regularizers:`: noise in a model's layers, and penalties on its weights."""

from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from decentral.config.section import ByName, NameShorthand, Section
from decentral.config.sparsity import LayerNames


class GhostNoise(Section):
    """The noise that BatchNorm has with small batches, in training only (Kosson, Fan and Jaggi 2023)."""

    name: Literal["ghost-noise"]
    size: int = Field(16, ge=1, le=4096)
    """Samples in a ghost batch; fewer give more noise."""
    eps: float = Field(1e-3, gt=0)
    """Constant added to the variances."""
    shift: bool = True
    """Whether channels are shifted."""
    scale: bool = True
    """Whether channels are scaled."""
    after: LayerNames | None = None
    """Layers whose outputs get noise, with * as a wildcard. By default all normalization layers, or else all linear and
    convolution layers but the last."""


class Spectral(Section):
    """A penalty on the change of each layer's largest singular value (Lewandowski et al. 2025)."""

    name: Literal["spectral"]
    strength: float = Field(1e-3, gt=0)
    """Weight of the penalty."""
    toward: Literal["start", "one"] = "start"
    """What the penalty pulls toward: the singular values of the initial model, or 1 (0 for biases), as in the paper."""
    iterations: int | None = Field(8, ge=1)
    """Iterations of the power method for each gradient; null for exact singular values."""


class Wasserstein(Section):
    """A penalty on the change of the distribution of each parameter tensor's values (Lewandowski et al. 2023)."""

    name: Literal["wasserstein"]
    strength: float = Field(1e-3, gt=0)
    """Weight of the penalty."""


def _expand_list(raw: Any) -> Any:
    if raw == "none":
        return []
    return [raw] if isinstance(raw, str | dict) else raw


Regularizer = Annotated[GhostNoise | Spectral | Wasserstein, ByName, NameShorthand]

Regularizers = Annotated[list[Regularizer], BeforeValidator(_expand_list)]
"""A list of regularizers; a single one, or `none`, may stand for it."""
