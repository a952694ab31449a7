"""Finds the tensors of any optimizer's state, also those of an optimizer within it."""

from collections.abc import Iterator

from torch import Tensor
from torch.optim import Optimizer


def iterate_state_tensors(optimizer: Optimizer) -> Iterator[Tensor]:
    """Yield the tensors themselves, in the order of the parameters."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            yield from (value for value in optimizer.state.get(parameter, {}).values() if isinstance(value, Tensor))
    inner = getattr(optimizer, "optimizer", None)
    if isinstance(inner, Optimizer) and inner.state is not optimizer.state:
        yield from iterate_state_tensors(inner)
