"""Adds the regularizers that an experiment names to a node's model."""

from collections.abc import Callable, Sequence
from functools import cache

import torch
from torch import Tensor, nn

from decentral.config.regularizers import GhostNoise, Regularizer, Spectral, Wasserstein
from decentral.errors import locate_at
from decentral.nn.ghost_noise import add_ghost_noise
from decentral.nn.penalties import Penalty, SpectralPenalty, WassersteinPenalty

PenaltyFunction = Callable[[], Tensor]
"""Computes the penalty `()` of a module's present parameters."""


def regularize(module: nn.Module, start: nn.Module, sections: Sequence[Regularizer] | None) -> PenaltyFunction | None:
    """Add noise to a module in place, and return the sum of its penalties; None if it has none.

    Args:
        start: the initial model. It is read at the first gradient, when all ranks have that of node 0.

    Raises:
        ConfigError: a regularizer does not fit the model.
    """
    penalized: list[Spectral | Wasserstein] = []
    for section in sections or ():
        if not isinstance(section, GhostNoise):
            penalized.append(section)
            continue
        with locate_at(section.path, ValueError):
            add_ghost_noise(module, **section.model_dump(exclude={"name"}))

    @cache
    def build_penalties() -> list[Penalty]:
        return [_build_penalty(section, start).to(next(module.parameters()).device) for section in penalized]

    return (lambda: torch.stack([penalty(module) for penalty in build_penalties()]).sum()) if penalized else None


def _build_penalty(section: Spectral | Wasserstein, start: nn.Module) -> Penalty:
    kind = SpectralPenalty if isinstance(section, Spectral) else WassersteinPenalty
    return kind(start, **section.model_dump(exclude={"name"}))
