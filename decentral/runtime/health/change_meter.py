"""Measures how far a vector has moved, from a few numbers that stand for it and without a copy of it."""

from collections.abc import Sequence
from functools import cache

import torch
from torch import Tensor

from decentral.interface.distance_meter import WHOLE_SIZE, CoordinateSample

ROW = 1021
"""Numbers that one number of a sketch stands for; a prime, so that rows do not line up with those of a matrix."""


class ChangeMeter:
    """Takes sketches of vectors `(d,)`; the distance between two sketches follows that between their vectors.

    Args:
        sizes: of the parameter tensors in a vector.
        is_thorough: whether a sketch reads every number, as sums with random signs. Otherwise it is a sample, which
            costs microseconds at any size, and misses a change of a few numbers.
    """

    def __init__(self, sizes: Sequence[int], device: torch.device, *, is_thorough: bool) -> None:
        self._sample = None if is_thorough and sum(sizes) > WHOLE_SIZE else CoordinateSample(sizes, device)

    def sketch(self, x: Tensor) -> Tensor:
        """Return the sketch of `x: (d,)`, in float32 at least."""
        sketch = self._add_rows(x) if self._sample is None else self._sample.take(x)
        return sketch if sketch.element_size() >= 4 else sketch.float()

    def _add_rows(self, x: Tensor) -> Tensor:
        rows, rest = divmod(len(x), ROW)
        sketch = x.new_empty(rows + rest)
        # With `out`, autocast leaves the product alone.
        torch.mv(x[: rows * ROW].view(rows, ROW), _draw_signs(x.dtype, x.device), out=sketch[:rows])
        sketch[rows:] = x[rows * ROW :]
        return sketch


@cache
def _draw_signs(dtype: torch.dtype, device: torch.device) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    signs = torch.randint(2, (ROW,), generator=generator, device="cpu") * 2 - 1
    return signs.to(device, dtype)
