"""Measures how far a vector has moved without copying the vector, for the guard against spikes.

The vector is reduced to a sketch: a much shorter vector that changes when the whole one does.
"""

from collections.abc import Callable, Sequence
from functools import cache

import torch
from torch import Tensor

from decentral.interface.effects import PieceWork
from decentral.interface.weight_sample import WHOLE_SIZE, build_norm_sample

ROW = 1021
"""How many numbers a thorough sketch adds up into one. It is prime, so as not to line up with a matrix's rows."""


class ChangeMeter:
    """Takes sketches of vectors `(d,)`. The distance between two sketches grows with the distance between the vectors.

    Args:
        sizes: the number of elements of each parameter tensor in a vector.
        is_thorough: whether a sketch reads every number of the vector; a large vector is then reduced to sums with
            random signs. Otherwise the sketch is a sample of the coordinates. A sample costs microseconds at any size,
            but misses a change of only a few numbers.
    """

    def __init__(self, sizes: Sequence[int], device: torch.device, *, is_thorough: bool) -> None:
        self._sample = None if is_thorough and sum(sizes) > WHOLE_SIZE else build_norm_sample(sizes, device)

    def sketch(self, x: Tensor) -> Tensor:
        """Return the sketch of `x: (d,)`, in float32 at least."""
        sketch = self._add_rows(x) if self._sample is None else self._sample.take(x)
        return sketch if sketch.element_size() >= 4 else sketch.float()

    def sketch_as_written(self, x: Tensor, work: PieceWork, receive: Callable[[Tensor], None]) -> PieceWork:
        """Return work that also passes `receive` the sketch of `x: (d,)`, of each piece as `work` has written it."""
        assert self._sample is not None  # under `survive`, no piece is sent before the whole step is checked
        return self._sample.take_as_written(x, work, receive)

    def _add_rows(self, x: Tensor) -> Tensor:
        """Return the sums, with random signs, of each `ROW` numbers of `x`, followed by the numbers left over."""
        rows, rest = divmod(len(x), ROW)
        sketch = x.new_empty(rows + rest)
        # With `out`, autocast leaves the product alone.
        torch.mv(x[: rows * ROW].view(rows, ROW), _draw_signs(x.dtype, x.device), out=sketch[:rows])
        sketch[rows:] = x[rows * ROW :]
        return sketch


@cache
def _draw_signs(dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return `ROW` random signs, which are the same in every process."""
    generator = torch.Generator().manual_seed(0)
    signs = torch.randint(2, (ROW,), generator=generator, device="cpu") * 2 - 1
    return signs.to(device, dtype)
