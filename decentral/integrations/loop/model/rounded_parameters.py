"""Parameters of 16 bits, or of several dtypes, as the rounding of a wider vector, on which the algorithm works.

A mean that is rounded to 16 bits loses the step of one node among several, since its share is less than half the gap
between two numbers. The vector keeps such remainders until they add up. With the node's own gradient, the user's
optimizer steps the parameters in their dtype, as it does without messages, and the vector takes over the change.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from math import prod
from typing import NamedTuple, Protocol, Self

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.compression.remainders import adopt_changed_, adopt_step_
from decentral.interface.peer import Layout
from decentral.optim.state import iterate_state_entries, iterate_state_tensors, match_strides
from decentral.runtime.parameter_views import ParameterViews


class ParameterHolder(Protocol):
    """Makes parameters hold the values of a vector; see `ParameterViews`."""

    vector: Tensor | None

    def point_at(self, vector: Tensor) -> None: ...

    def read(self) -> None: ...

    def adopt_moved(self) -> str | None: ...


class _Part(NamedTuple):
    """The parameters of one dtype."""

    holder: ParameterHolder
    rounded: Tensor  # (n,) at which the holder points
    spans: list[tuple[slice, Tensor]]  # places in the wide vector, and the views of `rounded` that belong to them


class RoundedParameters:
    """Makes parameters hold the rounding of a wider vector `(d,)`.

    Args:
        parts: for each narrower dtype, a holder that points at a vector of its parameters, and their blocks in the wide
            one.
        exact: holder of the parameters that have the wide vector's dtype.
    """

    def __init__(self, parts: Sequence[tuple[ParameterHolder, Layout]], exact: ParameterHolder | None = None) -> None:
        self._parts = [_build_part(*part) for part in parts]
        self._exact = [] if exact is None else [exact]
        self.vector: Tensor | None = None
        self._version = 0  # of the vector when it was last rounded
        self._loaded: Tensor | None = None  # (d,) in main memory

    @classmethod
    def of_several_dtypes(cls, parameters: Sequence[nn.Parameter], layout: Layout, dtype: torch.dtype) -> Self:
        """Return the holder of parameters whose vector has a dtype; their values are lost until `point_at`."""
        parts = []
        exact = None
        for own_dtype in dict.fromkeys(parameter.dtype for parameter in parameters):
            own, blocks = zip(
                *(pair for pair in zip(parameters, layout, strict=True) if pair[0].dtype == own_dtype), strict=True
            )
            if own_dtype == dtype:
                exact = ParameterViews(own, blocks, separate=True)
                continue
            starts = [0, *accumulate(parameter.numel() for parameter in own)]
            packed = [block._replace(start=start) for block, start in zip(blocks, starts, strict=False)]
            (holder := ParameterViews(own, packed, separate=True)).point_at(own[0].new_empty(starts[-1]))
            parts.append((holder, blocks))
        return cls(parts, exact)

    def point_at(self, vector: Tensor) -> None:
        """Make the parameters hold the rounding of `vector: (d,)`. Call it again once the vector has changed."""
        for holder in self._exact:
            holder.point_at(vector)
        if vector is not self.vector or vector.is_inference() or vector._version != self._version:
            for part in self._parts:
                for span, rounded in part.spans:
                    rounded.copy_(vector[span])
                part.holder.point_at(part.rounded)
            self.vector = vector
            self._version = -1 if vector.is_inference() else vector._version
            self._loaded = None

    def load(self, saved: Tensor | None) -> None:
        """Restore the vector `(d,)` wherever the parameters hold its rounding, now or once they are loaded too."""
        assert self.vector is not None
        self._loaded = torch.zeros(()).expand_as(self.vector) if saved is None else saved.to("cpu", copy=True)
        self.read()

    def read(self) -> None:
        """Copy to the vector those numbers that the user has changed, as by loading weights or by pruning."""
        assert self.vector is not None
        vector = self.vector.data  # which keeps the vector's version, as a write to a view does
        for span, rounded in self._read_spans():
            if self._loaded is not None:
                vector[span].copy_(self._loaded[span])
            adopt_changed_(vector[span], rounded)

    def read_step(self) -> None:
        """Add the optimizer's change of the parameters to the vector."""
        assert self.vector is not None
        for span, rounded in self._read_spans():
            adopt_step_(self.vector[span], rounded)

    def _read_spans(self) -> list[tuple[slice, Tensor]]:
        for holder in self._list_holders():
            holder.read()
        return [span for part in self._parts for span in part.spans]

    def _list_holders(self) -> list[ParameterHolder]:
        return [*self._exact, *(part.holder for part in self._parts)]

    def adopt_moved(self) -> str | None:
        """See `ParameterViews.adopt_moved`."""
        return next(filter(None, (holder.adopt_moved() for holder in self._list_holders())), None)


def _build_part(holder: ParameterHolder, blocks: Layout) -> _Part:
    """Join blocks that follow each other to spans."""
    assert holder.vector is not None
    runs: list[range] = []
    for block in blocks:
        first = runs.pop().start if runs and runs[-1].stop == block.start else block.start
        runs.append(range(first, block.start + prod(block.shape)))
    spans = [slice(run.start, run.stop) for run in runs if run]
    views = holder.vector.split_with_sizes([span.stop - span.start for span in spans])
    return _Part(holder, holder.vector, [*zip(spans, views, strict=True)])


@contextmanager
def use_float32(optimizer: Optimizer, parameters: Sequence[nn.Parameter], blocks: Sequence[Tensor]) -> Iterator[None]:
    """Let an optimizer step the blocks of the float32 vector within the context; its state keeps 16 bits outside.

    For steps with a mean of several nodes' gradients, which is smaller than they are: 16 bits would lose more of it.
    """
    memories = [parameter.data for parameter in parameters]
    dtype = parameters[0].dtype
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
