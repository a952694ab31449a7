"""The blocks of a model in a merge, and the few numbers by which nodes compare theirs."""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from math import sqrt
from typing import NamedTuple, Self

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.interface.peer import Layout
from decentral.runtime.merge.low_digits import WORD_BITS, draw_factors

BLOCK = 1024
_AT_ONCE = 1 << 17  # numbers, which bounds the memory of intermediate results
_HASHES, _PROJECTIONS = 2, 8  # of a block
_EXACT_BITS = 24  # of an integer in float32


class Span(NamedTuple):
    """Blocks of equal length that follow each other."""

    numbers: slice
    blocks: slice
    length: int

    def view(self, x: Tensor) -> Tensor:
        """Return the span's numbers in `x: (d,)`, a block in each row."""
        return x[self.numbers].view(-1, self.length)


def split_spans(layout: Layout, size: int) -> Iterator[Span]:
    """Yield the spans of a model of `size` numbers. No block has numbers of two parameters."""
    first = 0
    for start, stop in pairwise(sorted({0, *(parameter.start for parameter in layout), size})):
        for low, high in pairwise(sorted({*range(start, stop, _AT_ONCE), stop - (stop - start) % BLOCK, stop})):
            length = min(high - low, BLOCK)
            count = (high - low) // length
            yield Span(slice(low, high), slice(first, first + count), length)
            first += count


class Summary(NamedTuple):
    """What one node, or the sum of all, says of the blocks."""

    weight: float
    magnitudes: Tensor  # (blocks,) the largest
    hashes: Tensor  # (blocks, _HASHES) of the bits
    projections: Tensor  # (blocks, _PROJECTIONS) random ones, whose squares sum to about the block's mean square

    @classmethod
    def read(cls, vector: Tensor) -> Self:
        """Return the parts of a summary as it travels."""
        rows = vector[1:].view(-1, 1 + _HASHES + _PROJECTIONS)
        return cls(float(vector[0]), rows[:, 0], rows[:, 1 : 1 + _HASHES], rows[:, 1 + _HASHES :])


def summarize_blocks(x: Tensor, weight: float, spans: Sequence[Span], nodes: int) -> Tensor:
    """Return the `Summary` of `x: (d,)` as a vector, which can be added up over so many nodes."""
    factors = draw_factors(BLOCK, x.device)
    signs = (factors & 2).to(x.dtype) - 1
    hash_bits = _EXACT_BITS - nodes.bit_length()  # so that the sum is exact
    shifts = WORD_BITS - hash_bits * torch.arange(1, _HASHES + 1, device=x.device)
    parts = [x.new_full((1,), weight)]
    for span in spans:
        rows = span.view(x)
        length = span.length
        patterns = rows.view(getattr(torch, f"int{8 * x.element_size()}"))
        hashes = ((patterns * factors[:length]).sum(1, keepdim=True) >> shifts) % (1 << hash_bits)
        signed = pad(rows * signs[:length], (0, -length % _PROJECTIONS))
        projections = signed.view(len(rows), _PROJECTIONS, -1).sum(2) / sqrt(length)
        parts.append(torch.cat([rows.abs().amax(1, keepdim=True), hashes.to(x.dtype), projections], 1).view(-1))
    return torch.cat(parts)
