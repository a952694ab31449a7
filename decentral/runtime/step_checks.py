"""Checks that every training loop makes after a step, for mistakes in a method that would otherwise go unnoticed."""

from collections.abc import Collection

from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer


def check_step(algorithm: Algorithm, state: State, x: Tensor, loss: Tensor) -> None:
    """Raise ConfigError if a step replaced `state.x`, to which drivers and optimizers refer, or returned no loss."""
    if state.x is not x:
        raise ConfigError(
            f"{type(algorithm).__name__} gives state.x a new tensor, which is neither evaluated nor saved; change "
            "state.x in place, as state.x.copy_(...) or state.x -= ..."
        )
    if not isinstance(loss, Tensor) or loss.numel() != 1:
        returned = f"a tensor of shape {tuple(loss.shape)}" if isinstance(loss, Tensor) else _describe_value(loss)
        raise ConfigError(
            f"{type(algorithm).__name__}.step returned {returned}; it must return the minibatch loss, a scalar tensor, "
            "as `peer.gradient` returns it"
        )


def _describe_value(value: object) -> str:
    return f"a {type(value).__name__}" if isinstance(value, Collection) else repr(value)


def check_averaging_weight(algorithm: Algorithm, state: State, peer: Peer) -> tuple[Tensor, float]:
    """Return a node's summand of the averaged model and its weight; by default its own model with weight 1.

    Raises:
        ConfigError: `weighted_model` returned something else.
    """
    share = algorithm.weighted_model(state, peer)
    if share is None:
        return state.x, 1.0
    match share:
        case (Tensor() as vector, int() | float() | Tensor() as weight) if vector.shape == state.x.shape:
            return vector, float(weight)
    raise ConfigError(
        f"{type(algorithm).__name__}.weighted_model returned {type(share).__name__}; it must return a vector like "
        "state.x with its weight in the averaged model, or None"
    )
