"""The blocks into which a merge cuts a model, and the short summaries by which nodes compare their blocks.

A block is up to `BLOCK` consecutive numbers of one parameter. The merge chooses a precision for each block.
"""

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
"""Numbers in a block; the last block of a parameter may have fewer."""
_HASHES = 2  # in the summary of a block
_PROJECTIONS = 8  # in the summary of a block
_EXACT_BITS = 24  # integers of so many bits are exact in float32


class Span(NamedTuple):
    """Consecutive blocks of equal length, which are processed together as the rows of a matrix."""

    numbers: slice  # of the flat model
    blocks: slice  # of all blocks of the model
    length: int  # numbers in each block

    def view(self, x: Tensor) -> Tensor:
        """Return the span's numbers in `x: (d,)`, a block in each row."""
        return x[self.numbers].view(-1, self.length)


def split_spans(layout: Layout, size: int, max_blocks: int) -> Iterator[Span]:
    """Yield spans of up to `max_blocks` for a model of `size` numbers. No block has numbers of two parameters."""
    first_block = 0
    parameter_bounds = sorted({0, *(parameter.start for parameter in layout), size})
    for start, stop in pairwise(parameter_bounds):
        whole_blocks_stop = stop - (stop - start) % BLOCK  # the shorter block after them is a span of its own
        span_bounds = sorted({*range(start, stop, max_blocks * BLOCK), whole_blocks_stop, stop})
        for low, high in pairwise(span_bounds):
            length = min(high - low, BLOCK)
            count = (high - low) // length
            yield Span(slice(low, high), slice(first_block, first_block + count), length)
            first_block += count


class Summary(NamedTuple):
    """A few numbers for each block of one node's model, or the sums of these numbers over all nodes.

    Attributes:
        weight: the node's weight in the mean.
        magnitudes: `(blocks,)`, the largest magnitude in each block.
        hashes: `(blocks, _HASHES)`, of each block's bits; they show whether a block is the same at all nodes.
        projections: `(blocks, _PROJECTIONS)`, sums with random signs, whose squares add up to about the block's mean
            square; their differences show how far nodes are apart.
    """

    weight: float
    magnitudes: Tensor
    hashes: Tensor
    projections: Tensor

    @classmethod
    def read(cls, vector: Tensor) -> Self:
        """Split a vector from `summarize_blocks`, or a sum of such vectors, into its parts."""
        rows = vector[1:].view(-1, 1 + _HASHES + _PROJECTIONS)
        return cls(float(vector[0]), rows[:, 0], rows[:, 1 : 1 + _HASHES], rows[:, 1 + _HASHES :])


def summarize_blocks(x: Tensor, weight: float, spans: Sequence[Span], nodes: int) -> Tensor:
    """Return the `Summary` of `x: (d,)` as one vector. The hashes stay exact in a sum over `nodes` such vectors."""
    factors = draw_factors(BLOCK, x.device)
    signs = (factors & 2).to(x.dtype) - 1  # -1 or 1
    hash_bits = _EXACT_BITS - nodes.bit_length()  # so that the sum is exact
    shifts = WORD_BITS - hash_bits * torch.arange(1, _HASHES + 1, device=x.device)
    parts = [x.new_full((1,), weight)]
    for span in spans:
        rows = span.view(x)
        length = span.length
        bit_patterns = rows.view(getattr(torch, f"int{8 * x.element_size()}"))
        checksums = (bit_patterns * factors[:length]).sum(1, keepdim=True)  # modulo 2^64
        hashes = (checksums >> shifts) % (1 << hash_bits)
        signed = pad(rows * signs[:length], (0, -length % _PROJECTIONS))
        projections = signed.view(len(rows), _PROJECTIONS, -1).sum(2) / sqrt(length)
        magnitudes = rows.abs().amax(1, keepdim=True)
        parts.append(torch.cat([magnitudes, hashes.to(x.dtype), projections], 1).view(-1))
    return torch.cat(parts)
