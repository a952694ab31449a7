"""Copies the parameters whose flags are set, where only the device knows the flags."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decentral.primitives.dispatch import primitive


@primitive(kernel=True)
def copy_flagged_(target: Tensor, x: Tensor, flags: Tensor, bounds: Sequence[int], start: int) -> None:
    """Copy `x: (n,)` to the target in the parameters with `flags: (p,)`. Both are a model's elements from `start` on.

    Args:
        bounds: where each parameter begins in the model, and where the last one ends.
    """
    for index, span in iterate_spans(bounds, start, start + len(x)):
        torch.where(flags[index], x[span], target[span], out=target[span])


def iterate_spans(bounds: Sequence[int], start: int, stop: int) -> Iterator[tuple[int, slice]]:
    """Yield the index of each parameter in a part of a model, and its slice, counted from `start`."""
    for index in range(bisect_right(bounds, start) - 1, bisect_left(bounds, stop)):
        yield index, slice(max(bounds[index], start) - start, min(bounds[index + 1], stop) - start)
