"""Keeps a wider vector, on which the algorithm works, behind parameters of 16 bits or of several dtypes.

A mean that is rounded to 16 bits loses the step of one node among several, since that node's part of the mean is less
than half the gap between two 16-bit numbers. The wide vector keeps such remainders until they add up, and the
parameters hold its rounded values. With the node's own gradient, the user's optimizer steps the parameters in their
dtype, as it does without messages, and the change is then added to the vector. `FlatModel` uses this module.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import accumulate
from math import prod
from typing import NamedTuple, Protocol, Self

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.interface.alignment import allocate_vector
from decentral.interface.optimizer_state import iterate_state_entries, match_strides
from decentral.interface.peer import Layout
from decentral.primitives.dispatch import prepare_kernels
from decentral.primitives.remainders import adopt_rounded_
from decentral.runtime.parameter_views import ParameterViews


class ParameterHolder(Protocol):
    """Makes parameters hold the values of a vector; see `ParameterViews`."""

    vector: Tensor | None

    def point_at(self, vector: Tensor) -> None: ...

    def read(self) -> None: ...

    def adopt_moved(self) -> str | None: ...


class _Part(NamedTuple):
    """The parameters of one dtype that is narrower than the wide vector's."""

    holder: ParameterHolder
    rounded: Tensor  # (n,) the vector of the narrow dtype at which the holder points
    spans: list[tuple[slice, Tensor]]  # slices of the wide vector, each with the matching view of `rounded`


class RoundedParameters:
    """Makes parameters hold the rounded values of a wider vector `(d,)`.

    Args:
        parts: a pair for each narrower dtype: a holder that points at a vector of the parameters of that dtype, and the
            blocks of these parameters in the wide vector.
        exact: the holder of the parameters that have the wide vector's dtype, if there are any.
    """

    def __init__(self, parts: Sequence[tuple[ParameterHolder, Layout]], exact: ParameterHolder | None = None) -> None:
        self._parts = [_build_part(*part) for part in parts]
        for part in self._parts:
            if part.rounded.dtype == torch.bfloat16:
                prepare_kernels(part.rounded)
        self._exact = [] if exact is None else [exact]
        self.vector: Tensor | None = None
        self._version = 0  # of the vector when it was last rounded
        self._loaded: Tensor | None = None  # (d,) in CPU memory: the argument of `load`, until the vector changes

    @classmethod
    def of_several_dtypes(cls, parameters: Sequence[nn.Parameter], layout: Layout, dtype: torch.dtype) -> Self:
        """Build the holder for parameters of several dtypes, whose wide vector has `dtype`.

        The parameters get new memory, and have no valid values until `point_at` is called.
        """
        parts = []
        exact = None
        for part_dtype in dict.fromkeys(parameter.dtype for parameter in parameters):
            pairs = zip(parameters, layout, strict=True)
            selected = [(parameter, block) for parameter, block in pairs if parameter.dtype == part_dtype]
            members, blocks = zip(*selected, strict=True)
            if part_dtype == dtype:
                exact = ParameterViews(members, blocks, separate=True)
                continue
            starts = [0, *accumulate(parameter.numel() for parameter in members)]
            packed = [block._replace(start=start) for block, start in zip(blocks, starts, strict=False)]
            holder = ParameterViews(members, packed, separate=True)
            holder.point_at(allocate_vector(starts[-1], packed, part_dtype, members[0].device))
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
        """Restore the wide vector from `saved: (d,)`, wherever the parameters equal the rounded values of `saved`.

        Elsewhere the vector takes the parameters' values. The script may load the parameters before or after this call,
        since `read` repeats the comparison. With None, the vector just takes the parameters' values.
        """
        assert self.vector is not None
        self._loaded = (
            torch.zeros((), device="cpu").expand_as(self.vector) if saved is None else saved.to("cpu", copy=True)
        )
        self.read()

    def read(self) -> None:
        """Copy to the vector those numbers that the user has changed, as by loading weights or by pruning."""
        assert self.vector is not None
        vector = self.vector.data  # a write to `data` keeps the vector's version, as a write to a parameter does
        for span, rounded in self._read_spans():
            if self._loaded is not None:
                vector[span].copy_(self._loaded[span])
            adopt_rounded_(vector[span], rounded, keeps_remainder=False)

    def read_step(self) -> None:
        """Add the optimizer's change of the parameters to the vector."""
        assert self.vector is not None
        for span, rounded in self._read_spans():
            adopt_rounded_(self.vector[span], rounded, keeps_remainder=True)

    def _read_spans(self) -> list[tuple[slice, Tensor]]:
        """Bring the narrow vectors up to date with the parameters, and return the spans of all parts."""
        for holder in self._list_holders():
            holder.read()
        return [span for part in self._parts for span in part.spans]

    def _list_holders(self) -> list[ParameterHolder]:
        return [*self._exact, *(part.holder for part in self._parts)]

    def adopt_moved(self) -> str | None:
        """Take back parameters that got other memory. Return the name of one that no longer fits the vector, if any."""
        return next(filter(None, (holder.adopt_moved() for holder in self._list_holders())), None)


def _build_part(holder: ParameterHolder, blocks: Layout) -> _Part:
    """Build the part of one dtype. Blocks that are adjacent in the wide vector form one span, for fewer copies."""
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
    """Within the context, let the optimizer step `blocks`, the parameters' views of the float32 vector.

    Use this context for a step with the mean of several nodes' gradients. The mean is smaller than the single
    gradients, so a step in 16 bits would lose more of it. The optimizer's state of `parameters` is float32 within the
    context, and has 16 bits again afterwards. The state of its other parameters keeps its dtype.
    """
    memories = [parameter.data for parameter in parameters]
    dtype = parameters[0].dtype
    dtypes = {id(tensor): (tensor, tensor.dtype) for _, _, tensor in _list_state_entries(optimizer, parameters)}
    for tensor, original_dtype in dtypes.values():
        if original_dtype == dtype:
            tensor.data = tensor.float()
    for parameter, block in zip(parameters, blocks, strict=True):
        parameter.data = match_strides(block, parameter)
    try:
        yield
    finally:
        for parameter, block, memory in zip(parameters, blocks, memories, strict=True):
            block.copy_(parameter.data)
            parameter.data = memory
        for owner, key, tensor in _list_state_entries(optimizer, parameters):
            is_moment = tensor.dim() > 0 or (owner.dim() == 0 and key != "step")
            if id(tensor) in dtypes:
                tensor.data = tensor.to(dtypes[id(tensor)][1])
            elif is_moment and tensor.dtype == torch.float32:  # a state that this step has created
                tensor.data = tensor.to(dtype)


def _list_state_entries(optimizer: Optimizer, parameters: Sequence[nn.Parameter]) -> list[tuple[Tensor, str, Tensor]]:
    """Return the owner, the key and the tensor of each entry of the optimizer's state that `parameters` own."""
    owners = set(parameters)
    return [(owner, key, tensor) for owner, key, tensor in iterate_state_entries(optimizer) if owner in owners]
