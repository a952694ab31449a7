"""Parameters of 16 bits as the rounding of a float32 vector, on which the algorithm works.

A mean that is rounded to 16 bits loses the step of one node among several, since its share is less than half the gap
between two numbers. The vector keeps such remainders until they add up. With the node's own gradient, the user's
optimizer steps the parameters in their dtype, as it does without messages, and the vector takes over the change.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.optim.state import iterate_state_entries, iterate_state_tensors, match_strides


class ParameterHolder(Protocol):
    """Makes parameters hold the values of a vector; see `ParameterViews`."""

    vector: Tensor | None

    def point_at(self, vector: Tensor) -> None: ...

    def read(self) -> None: ...

    def adopt_moved(self) -> str | None: ...


class RoundedParameters:
    """Makes parameters hold the rounding of a float32 vector.

    Args:
        holder: of the parameters, which points at a vector `(d,)` of their dtype.
    """

    def __init__(self, holder: ParameterHolder) -> None:
        assert holder.vector is not None
        self._holder, self._rounded = holder, holder.vector
        self.vector: Tensor | None = None
        self._version = 0  # of the vector when it was last rounded
        self._loaded: Tensor | None = None

    def point_at(self, vector: Tensor) -> None:
        """Make the parameters hold the rounding of `vector: (d,)`. Call it again once the vector has changed."""
        if vector is not self.vector or vector.is_inference() or vector._version != self._version:
            self._holder.point_at(self._rounded.copy_(vector))
            self.vector, self._version = vector, -1 if vector.is_inference() else vector._version
            self._loaded = None

    def load(self, saved: Tensor) -> None:
        """Restore the vector `(d,)` wherever the parameters hold its rounding, now or once they are loaded too."""
        self._loaded = saved.to(self._rounded.device, torch.float32, copy=True)
        self.read()

    def read(self) -> None:
        """Copy to the vector those numbers that the user has changed, as by loading weights or by pruning."""
        assert self.vector is not None
        self._holder.read()
        vector = self.vector.data  # which keeps the vector's version, as a write to a view does
        exact = vector if self._loaded is None else self._loaded
        torch.where(exact.to(self._rounded.dtype) == self._rounded, exact, self._rounded, out=vector)

    def read_step(self) -> None:
        """Add the optimizer's change of the parameters to the vector."""
        assert self.vector is not None
        self._holder.read()
        self.vector.sub_(self.vector.to(self._rounded.dtype)).add_(self._rounded)  # the remainder is exact

    def adopt_moved(self) -> str | None:
        """See `ParameterViews.adopt_moved`."""
        return self._holder.adopt_moved()


@contextmanager
def use_float32(optimizer: Optimizer, parameters: Sequence[nn.Parameter], blocks: Sequence[Tensor]) -> Iterator[None]:
    """Let an optimizer step the blocks of the float32 vector within the context; its state keeps 16 bits outside.

    For steps with a mean of several nodes' gradients, which is smaller than they are: 16 bits would lose more of it.
    """
    memories, dtype = [parameter.data for parameter in parameters], parameters[0].dtype
    dtypes = {id(tensor): (tensor, tensor.dtype) for tensor in iterate_state_tensors(optimizer)}
    for tensor, before in dtypes.values():
        if before == dtype:
            tensor.data = tensor.float()
    for parameter, block in zip(parameters, blocks, strict=True):
        parameter.data = match_strides(block, parameter)
    try:
        yield
    finally:
        for parameter, block, memory in zip(parameters, blocks, memories, strict=True):
            block.copy_(parameter.data)
            parameter.data = memory
        for owner, key, tensor in iterate_state_entries(optimizer):
            is_moment = tensor.dim() > 0 or (owner.dim() == 0 and key != "step")
            if id(tensor) in dtypes:
                tensor.data = tensor.to(dtypes[id(tensor)][1])
            elif is_moment and tensor.dtype == torch.float32:
                tensor.data = tensor.to(dtype)
