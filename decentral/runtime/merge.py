"""The one model with which streaming ends: the nodes' mean, with the same bits at all of them, in few bits a number.

The nodes' models are near each other, so they share the high digits of their mean, and only the low ones travel:

1. Two short sums tell how far the models are apart in each block of a parameter, which gives the block a unit.
2. The nodes add up their multiples of the units, as `low_digits` does it. Each takes its own model for the guess.
3. Blocks in which the models are far apart, or some node's guess was too far off, go in 16 bits and without a guess.

The result is less than half as far from the mean as the models are, and nearer in numbers on which they agree. Its
error is random, so it raises the loss far less than their differences do. A block that is the same at all nodes is not
sent, and keeps its bits.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from math import log2, sqrt
from time import perf_counter
from typing import NamedTuple, Self

import torch
from torch import Tensor
from torch.nn.functional import pad

from decentral.interface.peer import Layout
from decentral.runtime import pieces
from decentral.runtime.drivers.driver import Driver, all_reduce_bytes
from decentral.runtime.low_digits import WORD_BITS, count_words, draw_factors, pack_rows, unpack_rows
from decentral.runtime.transport.gpu.devices import synchronize

BLOCK = 1024
LEAST_BITS, MOST_BITS = 7, 16
"""Bits of a number if all models are about equally far from their mean, and of one that needs no guess."""
REACH = 24.0
"""How far a guess may be off, over the root mean square in its block. Such differences have long tails."""
MOST_SPREAD = 1 / 16
"""The models' distance from their mean, over a block's largest magnitude, up to which they count as near."""
_AT_ONCE = 1 << 18  # numbers, which bounds the memory of intermediate results
_HASHES, _PROJECTIONS = 2, 8  # of a block
_TINY = 1e-30  # above 0, also in float32
_EXACT_BITS = 24  # of an integer in float32


class Merge(NamedTuple):
    """The merged model, and what it has cost each node."""

    model: Tensor  # (d,)
    seconds: float  # by the driver's clock
    nbytes: int


def merge_models(
    driver: Driver,
    vectors: Mapping[int, Tensor],
    weights: Mapping[int, float] | None,
    layout: Layout,
    dtype: torch.dtype | None = None,
) -> Merge:
    """Return the sum of the living nodes' vectors `(d,)` over that of their weights; all nodes call this together.

    Args:
        dtype: of the result, which is rounded piece by piece; by default that of the vectors.
    """
    # So that the time includes no wait for a node's evaluation.
    nodes = len(driver.gather({node: [0.0] for node in vectors}))
    began, first = perf_counter(), next(iter(vectors.values()))
    model, spans = torch.empty_like(first, dtype=dtype), [*_split_spans(layout, len(first))]
    merging = _Merging(driver, vectors, weights or dict.fromkeys(vectors, 1.0), spans, nodes, model)
    while merging.living != driver.living_nodes:  # again if a node has failed between two sums
        merging.run()
    synchronize(model.device)
    seconds, living = perf_counter() - began, driver.living_nodes
    if driver.time_all_reduce is not None:
        seconds = sum(driver.time_all_reduce(living, nbytes) for nbytes in merging.sums_bytes)
    sizes = (torch.empty(nbytes, dtype=torch.uint8, device="meta") for nbytes in merging.sums_bytes)
    return Merge(model, seconds, sum(all_reduce_bytes(each, len(living)) for each in sizes))


class _Span(NamedTuple):
    """Blocks of equal length that follow each other."""

    numbers: slice
    blocks: slice
    length: int

    def view(self, x: Tensor) -> Tensor:
        """Return the span's numbers in `x: (d,)`, a block in each row."""
        return x[self.numbers].view(-1, self.length)


def _split_spans(layout: Layout, size: int) -> Iterator[_Span]:
    first = 0
    for start, stop in pairwise(sorted({0, *(parameter.start for parameter in layout), size})):
        for low, high in pairwise(sorted({*range(start, stop, _AT_ONCE), stop - (stop - start) % BLOCK, stop})):
            length = min(high - low, BLOCK)
            count = (high - low) // length
            yield _Span(slice(low, high), slice(first, first + count), length)
            first += count


class _Summary(NamedTuple):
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


@dataclass
class _Merging:
    """One merge, at the hosted nodes.

    Attributes:
        nodes: the number of all, living or not.
        model: `(d,)`, gets the result.
        living: the nodes of the first sum.
        weight: the sum of their weights.
        sums_bytes: the size of each sum so far.
    """

    driver: Driver
    vectors: Mapping[int, Tensor]
    weights: Mapping[int, float]
    spans: list[_Span]
    nodes: int
    model: Tensor
    living: tuple[int, ...] = ()
    weight: float = 0.0
    sums_bytes: list[int] = field(default_factory=list)

    def run(self) -> None:
        """Write the model, which is right if the same nodes are living afterwards."""
        summaries = {node: self._summarize(node) for node in self.vectors}
        total = _Summary.read(self._add_up(summaries))
        self.living, self.weight = self.driver.living_nodes, total.weight
        reports = {node: self._report_distances(node, _Summary.read(own), total) for node, own in summaries.items()}
        distances, squares = self._add_up(reports, is_from_all=True).tensor_split([self.nodes])
        farthest = sqrt(max(float(distances.max() / squares.sum().clamp(min=_TINY)), 1.0))
        bits = _choose_bits(farthest)
        finest = total.magnitudes / (2 ** (MOST_BITS - 1) - 1 - len(self.living))  # each node's rounding may add one
        for span in self.spans:
            span.view(self.model).copy_(span.view(self.vectors[self._reader]) / (self.weight / len(self.living)))
        spreads = squares.sqrt()
        is_near = (spreads > 0) & (spreads < MOST_SPREAD) & (bits < MOST_BITS)
        units = total.magnitudes * spreads * (REACH * farthest / 2 ** (bits - 1))
        left = (spreads > 0) & ~is_near
        if is_near.any():
            wrong = self._merge_blocks(is_near, torch.maximum(units, finest), bits)
            left |= self._add_up(wrong, is_from_all=True) > 0
        self._merge_blocks(left, finest, MOST_BITS)

    @property
    def _reader(self) -> int:
        """The hosted node whose result is kept."""
        return min(self.vectors, key=lambda node: node not in self.living)

    def _add_up(self, vectors: Mapping[int, Tensor], *, is_from_all: bool = False) -> Tensor:
        total = self.driver.add_up_all(vectors) if is_from_all else self.driver.add_up(vectors)
        self.sums_bytes.append(total.nbytes)
        return total

    def _summarize(self, node: int) -> Tensor:
        """Return a node's weight, and then the numbers of `_Summary` for each block."""
        x = self.vectors[node]
        factors = draw_factors(BLOCK, x.device)
        signs = (factors & 2).to(x.dtype) - 1
        hash_bits = _EXACT_BITS - self.nodes.bit_length()  # so that the sum over all nodes is exact
        shifts = WORD_BITS - hash_bits * torch.arange(1, _HASHES + 1, device=x.device)
        parts = [x.new_full((1,), self.weights[node])]
        for span in self.spans:
            rows, length = span.view(x), span.length
            patterns = rows.view(getattr(torch, f"int{8 * x.element_size()}"))
            hashes = ((patterns * factors[:length]).sum(1, keepdim=True) >> shifts) % (1 << hash_bits)
            signed = pad(rows * signs[:length], (0, -length % _PROJECTIONS))
            projections = signed.view(len(rows), _PROJECTIONS, -1).sum(2) / sqrt(length)
            parts.append(torch.cat([rows.abs().amax(1, keepdim=True), hashes.to(x.dtype), projections], 1).view(-1))
        return torch.cat(parts)

    def _report_distances(self, node: int, own: _Summary, total: _Summary) -> Tensor:
        """Return a node's terms of two sums: each node's squared distance from the mean, and each block's mean square.

        Distances are in units of the blocks' magnitudes. A block's is 0 only if it is the same at all nodes.
        """
        differences = (own.projections * self._find_gain(node) - total.projections) / total.magnitudes[:, None]
        squares = differences.square().sum(1).nan_to_num(0, 1, 1).clamp(max=1)
        differs = (own.hashes * len(self.living) != total.hashes).any(1)
        by_node = squares.new_zeros(self.nodes)
        by_node[node] = (squares * differs).sum()
        share = self.weights[node] / self.weight if node in self.living else 0.0
        return torch.cat([by_node, (squares * share).clamp(min=_TINY) * differs]).float()

    def _find_gain(self, node: int) -> float:
        """Return the factor that makes a node's vector its guess of the sum of all."""
        return self.weight / self.weights[node] if self.weights[node] else 0.0

    def _merge_blocks(self, chosen: Tensor, units: Tensor, bits: int) -> dict[int, Tensor]:
        """Write some blocks of the model; return for each hosted node the blocks `(blocks,)` that it has got wrong."""
        wrong = {node: torch.zeros_like(chosen, dtype=torch.int32) for node in self.vectors}
        for piece in self._split_pieces(chosen, bits):
            if self.living != self.driver.living_nodes:
                break
            words = {node: [self._encode(node, *each, units, bits) for each in piece] for node in self.vectors}
            total = self._add_up({node: torch.cat(own) for node, own in words.items()})
            parts = torch.split(total, [len(each) for each in words[self._reader]])
            for (span, rows), part in zip(piece, parts, strict=True):
                for node in self.vectors:
                    wrong[node][span.blocks][rows] = self._decode(node, span, rows, units, bits, part).int()
        return wrong

    def _split_pieces(self, chosen: Tensor, bits: int) -> Iterator[list[tuple[_Span, Tensor]]]:
        """Yield the spans of each sum, with the indices of their chosen blocks."""
        on_host, piece, nbytes = chosen.cpu(), [], 0
        for span in self.spans:
            if len(rows := on_host[span.blocks].nonzero()[:, 0]):
                piece.append((span, rows.to(chosen.device)))
                nbytes += len(rows) * count_words(span.length, bits) * WORD_BITS // 8
            if nbytes >= pieces.PIECE_BYTES or (piece and span is self.spans[-1]):
                yield piece
                piece, nbytes = [], 0

    def _divide(self, node: int, span: _Span, rows: Tensor, units: Tensor) -> Tensor:
        """Return a node's numbers in some blocks of a span, `(rows, length)`, as multiples of their units."""
        x = self.vectors[node]
        return span.view(x).index_select(0, rows).div_(units[span.blocks][rows, None].to(x.dtype))

    def _encode(self, node: int, span: _Span, rows: Tensor, units: Tensor, bits: int) -> Tensor:
        """Return a node's words for some blocks of a span, as a vector."""
        # With these offsets, the errors of nodes that have nearly the same number cancel.
        offset = (self.living.index(node) + 0.5) / len(self.living) if node in self.living else 0.5
        levels = self._divide(node, span, rows, units).add_(offset).floor_()
        return pack_rows(_to_integers(levels), bits).view(-1)

    def _decode(self, node: int, span: _Span, rows: Tensor, units: Tensor, bits: int, words: Tensor) -> Tensor:
        """Write those blocks of the model from the sum of all words; return which of them the node has got wrong."""
        gain = self._find_gain(node) if bits < MOST_BITS else 0.0
        guess = _to_integers(self._divide(node, span, rows, units).mul_(gain).round_())
        sums, is_wrong = unpack_rows(words.view(len(rows), -1), guess, bits)
        if node == self._reader:
            dtype = self.vectors[node].dtype
            merged = sums.to(dtype).mul_((units[span.blocks][rows, None] / self.weight).to(dtype))
            span.view(self.model).index_copy_(0, rows, merged.to(self.model.dtype))
        return is_wrong


def _choose_bits(farthest: float) -> int:
    """Return the bits of a number, if a model is so many times as far from the mean as the usual one."""
    needed = min(LEAST_BITS + int(log2(farthest / sqrt(2))), MOST_BITS)
    return WORD_BITS // (WORD_BITS // needed)  # what is left of a word costs nothing


def _to_integers(levels: Tensor) -> Tensor:
    return levels.nan_to_num_(0, 0, 0).clamp_(-(2**MOST_BITS), 2**MOST_BITS).long()
