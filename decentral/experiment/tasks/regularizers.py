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
    """Apply an experiment's regularizers to a node's module.

    Ghost noise is added to the module in place. The other regularizers are penalties on the parameters.

    Args:
        start: the initial model. It is not read before the first gradient, by which time all ranks have received the
            initial model of node 0.

    Returns:
        A function that computes the sum of the penalties; None if there are no penalties.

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

    def sum_penalties() -> Tensor:
        return torch.stack([penalty(module) for penalty in build_penalties()]).sum()

    return sum_penalties if penalized else None


def _build_penalty(section: Spectral | Wasserstein, start: nn.Module) -> Penalty:
    kind = SpectralPenalty if isinstance(section, Spectral) else WassersteinPenalty
    return kind(start, **section.model_dump(exclude={"name"}))
