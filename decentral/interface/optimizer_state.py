"""The tensors of any optimizer's state, also those of an optimizer within it, and their order in memory."""

from collections.abc import Iterator

import torch
from torch import Tensor
from torch.optim import Optimizer


class WrappingOptimizer(Optimizer):
    """Base of optimizers that let another one take their steps, as Lookahead does."""

    optimizer: Optimizer


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer within any number of `WrappingOptimizer`s; any other one itself."""
    while isinstance(optimizer, WrappingOptimizer):
        optimizer = optimizer.optimizer
    return optimizer


def iterate_state_tensors(optimizer: Optimizer) -> Iterator[Tensor]:
    """Yield the tensors themselves, in the order of the parameters."""
    return (tensor for _, _, tensor in iterate_state_entries(optimizer))


def match_strides(tensor: Tensor, parameter: Tensor) -> Tensor:
    """Return a gradient or a moment with the strides of its parameter, as a copy if their orders in memory differ.

    Fused optimizers pair numbers by their place in memory, and on the CPU do not check that the strides are the same.
    """
    if tensor.is_sparse or tensor.stride() == parameter.stride():
        return tensor
    if tensor.is_contiguous() and parameter.is_contiguous():
        return tensor.as_strided(parameter.shape, parameter.stride())
    return torch.empty_like(parameter, dtype=tensor.dtype, device=tensor.device).copy_(tensor)


def match_state_strides(optimizer: Optimizer) -> None:
    """Give the state's tensors that have the shape of their parameter its strides too."""
    for parameter, _, tensor in iterate_state_entries(optimizer):
        if tensor.shape == parameter.shape and (matched := match_strides(tensor, parameter)) is not tensor:
            tensor.data = matched


def iterate_state_entries(optimizer: Optimizer) -> Iterator[tuple[Tensor, str, Tensor]]:
    """Yield the parameter, the key and the tensor itself, in the order of the parameters."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            entries = optimizer.state.get(parameter, {}).items()
            yield from ((parameter, key, value) for key, value in entries if isinstance(value, Tensor))
    inner = getattr(optimizer, "optimizer", None)
    if isinstance(inner, Optimizer) and inner.state is not optimizer.state:
        yield from iterate_state_entries(inner)
