"""The mean of the nodes' models, with the same bits at all of them, in few bits a number.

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
from math import fsum, log2, sqrt
from time import perf_counter
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.interface.peer import Layout
from decentral.runtime import pieces
from decentral.runtime.drivers.driver import Driver, all_reduce_bytes
from decentral.runtime.health.progress_lines import ProgressLines
from decentral.runtime.merge.blocks import Span, Summary, split_spans, summarize_blocks
from decentral.runtime.merge.low_digits import WORD_BITS, count_words, pack_rows, unpack_rows
from decentral.runtime.transport.gpu.devices import synchronize

LEAST_BITS, MOST_BITS = 7, 16
"""Bits of a number if all models are about equally far from their mean, and of one that needs no guess."""
REACH = 24.0
"""How far a guess may be off, over the root mean square in its block. Such differences have long tails."""
MOST_SPREAD = 1 / 16
"""The models' distance from their mean, over a block's largest magnitude, up to which they count as near."""
_TINY = 1e-30  # above 0, also in float32

Piece = list[tuple[Span, Tensor]]
"""The spans of one sum, each with the indices of its blocks that are sent."""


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
    began = perf_counter()
    first = next(iter(vectors.values()))
    model = torch.empty_like(first, dtype=dtype)
    spans = [*split_spans(layout, len(first))]
    merging = _Merging(driver, vectors, weights or dict.fromkeys(vectors, 1.0), spans, nodes, model)
    while merging.living != driver.living_nodes:  # again if a node has failed between two sums
        merging.run()
    synchronize(model.device)
    seconds = perf_counter() - began
    living = driver.living_nodes
    if driver.time_all_reduce is not None:
        seconds = sum(driver.time_all_reduce(living, nbytes) for nbytes in merging.sums_bytes)
    sizes = (torch.empty(nbytes, dtype=torch.uint8, device="meta") for nbytes in merging.sums_bytes)
    return Merge(model, seconds, sum(all_reduce_bytes(each, len(living)) for each in sizes))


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
    spans: list[Span]
    nodes: int
    model: Tensor
    living: tuple[int, ...] = ()
    weight: float = 0.0
    sums_bytes: list[int] = field(default_factory=list)

    def run(self) -> None:
        """Write the model, which is right if the same nodes are living afterwards."""
        magnitudes, spreads, farthest = self._compare_models()
        for span in self.spans:  # right for the blocks that are the same at all nodes
            span.view(self.model).copy_(span.view(self.vectors[self._reader]) / (self.weight / len(self.living)))
        finest = magnitudes / (2 ** (MOST_BITS - 1) - 1 - len(self.living))  # each node's rounding may add one
        bits = _choose_bits(farthest)
        is_near = (spreads > 0) & (spreads < MOST_SPREAD) & (bits < MOST_BITS)
        is_left = (spreads > 0) & ~is_near
        if is_near.any():
            units = magnitudes * spreads * (REACH * farthest / 2 ** (bits - 1))
            wrong = self._merge_blocks(is_near, torch.maximum(units, finest), bits)
            is_left |= self._add_up(wrong, is_from_all=True) > 0
        self._merge_blocks(is_left, finest, MOST_BITS)

    def _compare_models(self) -> tuple[Tensor, Tensor, float]:
        """Find the living nodes and their weight, and how far their models are apart.

        Returns:
            By block, the sum of the nodes' largest magnitudes, and the models' distance from their mean in that unit.
            And how many times as far as usual the farthest model is.
        """
        summaries = {
            node: summarize_blocks(x, self.weights[node], self.spans, self.nodes) for node, x in self.vectors.items()
        }
        total = Summary.read(self._add_up(summaries))
        self.living = self.driver.living_nodes
        self.weight = total.weight
        reports = {node: self._report_distances(node, Summary.read(own), total) for node, own in summaries.items()}
        by_node, by_block = self._add_up(reports, is_from_all=True).tensor_split([self.nodes])
        usual = max(fsum(by_block.tolist()), _TINY)  # torch's order of terms may differ between hosts
        return total.magnitudes, by_block.sqrt(), sqrt(max(float(by_node.max()) / usual, 1.0))

    @property
    def _reader(self) -> int:
        """The hosted node whose result is kept."""
        return min(self.vectors, key=lambda node: node not in self.living)

    def _add_up(self, vectors: Mapping[int, Tensor], *, is_from_all: bool = False) -> Tensor:
        total = self.driver.add_up_all(vectors) if is_from_all else self.driver.add_up(vectors)
        self.sums_bytes.append(total.nbytes)
        return total

    def _report_distances(self, node: int, own: Summary, total: Summary) -> Tensor:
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
        progress = ProgressLines("averaging the models")
        all_pieces = [*self._split_pieces(chosen, bits)]
        for done, piece in enumerate(all_pieces):
            progress.show(done / len(all_pieces))
            if self.living != self.driver.living_nodes:
                break
            total = self._add_up({node: self._encode_piece(node, piece, units, bits) for node in self.vectors})
            parts = torch.split(total, [len(rows) * count_words(span.length, bits) for span, rows in piece])
            for (span, rows), part in zip(piece, parts, strict=True):
                for node in self.vectors:
                    wrong[node][span.blocks][rows] = self._decode(node, span, rows, units, bits, part).int()
        return wrong

    def _split_pieces(self, chosen: Tensor, bits: int) -> Iterator[Piece]:
        """Yield the pieces that have the chosen blocks."""
        on_host = chosen.cpu()
        piece = []
        nbytes = 0
        for span in self.spans:
            if len(rows := on_host[span.blocks].nonzero()[:, 0]):
                piece.append((span, rows.to(chosen.device)))
                nbytes += len(rows) * count_words(span.length, bits) * WORD_BITS // 8
            if nbytes >= pieces.PIECE_BYTES or (piece and span is self.spans[-1]):
                yield piece
                piece = []
                nbytes = 0

    def _divide(self, node: int, span: Span, rows: Tensor, units: Tensor) -> Tensor:
        """Return a node's numbers in some blocks of a span, `(rows, length)`, as multiples of their units."""
        x = self.vectors[node]
        return span.view(x).index_select(0, rows).div_(units[span.blocks][rows, None].to(x.dtype))

    def _encode_piece(self, node: int, piece: Piece, units: Tensor, bits: int) -> Tensor:
        """Return a node's words for one sum, as a vector."""
        # With these offsets, the errors of nodes that have nearly the same number cancel.
        offset = (self.living.index(node) + 0.5) / len(self.living) if node in self.living else 0.5
        words = []
        for span, rows in piece:
            levels = self._divide(node, span, rows, units).add_(offset).floor_()
            words.append(pack_rows(_to_integers(levels), bits).view(-1))
        return torch.cat(words)

    def _decode(self, node: int, span: Span, rows: Tensor, units: Tensor, bits: int, words: Tensor) -> Tensor:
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
