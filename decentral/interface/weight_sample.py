"""A fixed sample of each parameter tensor in a flat vector, which is read where a copy would cost too much.

Loads, resets, spikes and the distance to the neighbors are all found from such samples, which differ in their size. A
tensor's rows and columns are each divided into as many equal pieces as its sample has elements. The sample has one row
of each piece of the rows, and one column of each piece of the columns.
"""

from collections.abc import Callable, Sequence
from functools import cached_property
from itertools import accumulate
from math import prod

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decentral.interface.effects import PieceWork

SAMPLE_SIZE = 4096
WHOLE_SIZE = 4 * SAMPLE_SIZE  # a copy of so many takes less time than picking the sample
MIN_TENSOR_SAMPLE = 8


class WeightSample:
    """Reads the same k elements of any vector `(d,)` that consists of p tensors. It never waits for a GPU.

    Args:
        shapes: of the tensors, in their order in the vector.
        count: how many elements of each tensor are read; a smaller tensor is read whole.
        seed: draws the row and the column within each piece; None takes the first, so that they are evenly spaced.

    Attributes:
        length: d.
    """

    def __init__(self, shapes: Sequence[Sequence[int]], count: int, device: torch.device, seed: int | None = 0) -> None:
        sizes = [prod(shape) for shape in shapes]
        starts = accumulate(sizes, initial=0)
        generator = None if seed is None else np.random.default_rng(seed)
        self.length = sum(sizes)
        self._device = device
        self._by_tensor = [
            start + _choose_positions(shape, count, generator) for start, shape in zip(starts, shapes, strict=False)
        ]
        self._host_positions = np.concatenate(self._by_tensor)
        self._positions: Tensor | None = None  # (k,), or None if the sample is the whole vector
        self._shares: Tensor | float = 1.0  # (k,) how many elements each one stands for
        if len(self._host_positions) < self.length:
            shares = np.repeat(np.maximum(np.divide(sizes, count), 1), np.minimum(sizes, count))
            self._positions = torch.from_numpy(self._host_positions).to(device, non_blocking=True)
            self._shares = torch.from_numpy(shares).float().to(device, non_blocking=True)

    def take(self, vector: Tensor) -> Tensor:
        """Return a copy `(k,)` of the sample of `vector: (d,)`."""
        return vector.clone() if self._positions is None else vector.index_select(0, self._positions)

    def take_by_tensor(self, vector: Tensor) -> Tensor:
        """Return a copy of the sample of `vector: (d,)` with a row for each tensor; a small one's elements repeat."""
        return vector.index_select(0, self._padded_positions).view(len(self._by_tensor), -1)

    @cached_property
    def _padded_positions(self) -> Tensor:
        width = max(map(len, self._by_tensor))
        # The row of an empty tensor, all of which is at another rank, repeats the vector's first element.
        rows = [np.resize(positions, width) for positions in self._by_tensor]
        return torch.from_numpy(np.concatenate(rows)).to(self._device, non_blocking=True)

    def take_as_written(self, vector: Tensor, work: PieceWork, receive: Callable[[Tensor], None]) -> PieceWork:
        """Return work that also takes the sample of `vector: (d,)`, of each piece as soon as `work` has written it.

        Args:
            receive: is called with the sample `(k,)` after the last piece is written.
        """
        taken = []

        def write(part: slice) -> None:
            work.write(part)
            taken.append(self._take_part(vector, part))
            if part.stop >= self.length:
                receive(torch.cat(taken))

        return work._replace(write=write)

    def _take_part(self, vector: Tensor, part: slice) -> Tensor:
        if self._positions is None:
            return vector[part].clone()
        first, stop = self._host_positions.searchsorted((part.start, part.stop)).tolist()
        return vector.index_select(0, self._positions[first:stop])

    def estimate_norm(self, values: Tensor) -> Tensor:
        """Return the estimated norm `()` of the vector whose sample is `values: (k,)`."""
        return (values.square() * self._shares).sum().sqrt()


def build_norm_sample(sizes: Sequence[int], device: torch.device) -> WeightSample:
    """Return a sample for norms, of about `SAMPLE_SIZE` elements in all. Up to `WHOLE_SIZE`, it is the whole vector."""
    count = WHOLE_SIZE if sum(sizes) <= WHOLE_SIZE else max(SAMPLE_SIZE // len(sizes), MIN_TENSOR_SAMPLE)
    return WeightSample([(size,) for size in sizes], count, device)


def _choose_positions(shape: Sequence[int], count: int, generator: np.random.Generator | None) -> NDArray[np.int64]:
    """Return up to `count` ascending positions in a flattened tensor, which cover its rows and its columns evenly."""
    size = prod(shape)
    if size <= count:
        return np.arange(size, dtype=np.int64)

    def spread(length: int) -> NDArray[np.int64]:
        edges = np.arange(count + 1, dtype=np.int64) * length // count
        firsts = edges[:-1]
        return firsts if generator is None else generator.integers(firsts, np.maximum(edges[1:], firsts + 1))

    row_length = size // shape[0]
    rows = spread(shape[0])
    columns = spread(row_length)
    if generator is not None:
        generator.shuffle(columns)
    return np.sort(rows * row_length + columns)
