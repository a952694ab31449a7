"""The mean of the nodes' models, with the same bits at all nodes, for which few bits of each number are sent.

The nodes' models are near each other, so each node already knows the high digits of their mean. Only the low digits
are sent. All communication is by sums over the nodes:

1. Two short sums show how far the models are apart in each block (`blocks.py`). That decides the block's unit, to
   multiples of which its numbers are rounded.
2. The nodes add up these multiples in few bits (`low_digits.py`). Each node decodes with its own model as the guess.
3. Blocks in which the models are far apart, or some node's guess was too far off, are sent in 16 bits, without a guess.

The result is less than half as far from the mean as the models are, and nearer in numbers on which they agree. Its
error is random, so it raises the loss far less than the models' differences do. A block that is the same at all nodes
is not sent, and keeps its bits.

Differences from a stream's reference would not do here: where groups overlap, no reference is common to all nodes.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from math import ceil, fsum, log2, sqrt
from time import perf_counter
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.interface.peer import Layout
from decentral.runtime import pieces
from decentral.runtime.drivers.driver import Driver, all_reduce_bytes
from decentral.runtime.health.progress_lines import ProgressLines
from decentral.runtime.merge.blocks import BLOCK, Span, Summary, split_spans, summarize_blocks
from decentral.runtime.merge.low_digits import WORD_BITS, count_words, pack_rows, unpack_rows
from decentral.runtime.transport.gpu.devices import synchronize

MIN_BITS = 7
"""Bits of a number if all models are about equally far from their mean."""
MAX_BITS = 16
"""Bits of a number that is decoded without a guess."""
REACH = 24.0
"""How far a guess may be off, in root mean square differences of its block. Such differences have long tails."""
MAX_SPREAD = 1 / 16
"""Models are near in a block if their distance from their mean is below this share of the block's largest magnitude."""
_MAX_PIECE_SHARE = 1 / 64  # of a model on a GPU, since the intermediate results take several times a piece's memory
_SPAN_BYTES_PER_NUMBER = 16  # two vectors of int64 for a span are as large as a piece
_TINY = 1e-30  # above 0, also in float32

Piece = list[tuple[Span, Tensor]]
"""What one sum carries: some spans, each with the indices of its blocks that are sent."""


class Merge(NamedTuple):
    """The merged model, and what it has cost each node."""

    model: Tensor  # (d,)
    seconds: float  # by the driver's clock
    nbytes: int  # sent by each node


class _Comparison(NamedTuple):
    """How far the nodes' models are apart."""

    magnitudes: Tensor  # (blocks,) the sum over the nodes of each block's largest magnitude
    spreads: Tensor  # (blocks,) the models' distance from their mean, in units of the magnitudes; 0 if all are equal
    farthest: float  # how many times as far from the mean as the usual model the farthest model is


def merge_models(
    driver: Driver,
    vectors: Mapping[int, Tensor],
    weights: Mapping[int, float] | None,
    layout: Layout,
    dtype: torch.dtype | None = None,
) -> Merge:
    """Return the sum of the living nodes' vectors, divided by the sum of their weights. All nodes call this together.

    Args:
        vectors: `(d,)`, by hosted node: its model, multiplied by its weight.
        weights: by hosted node; None gives each node the weight 1.
        layout: where each parameter lies in the vectors.
        dtype: of the result, which is rounded piece by piece; by default the dtype of the vectors.
    """
    # The gather is also a barrier, so that the measured time includes no wait for a node's evaluation.
    nodes = len(driver.gather({node: [0.0] for node in vectors}))
    began = perf_counter()
    first = next(iter(vectors.values()))
    model = torch.empty_like(first, dtype=dtype)
    piece_bytes = _choose_piece_bytes(first.nbytes, driver.get_piece_device(first))
    spans = [*split_spans(layout, len(first), ceil(piece_bytes / _SPAN_BYTES_PER_NUMBER / BLOCK))]
    merging = _Merging(driver, vectors, weights or dict.fromkeys(vectors, 1.0), spans, piece_bytes, nodes, model)
    while merging.living != driver.living_nodes:  # once, and again if a node has failed between two sums
        merging.run()
    synchronize(model.device)
    seconds = perf_counter() - began
    living = driver.living_nodes
    if driver.time_all_reduce is not None:
        seconds = sum(driver.time_all_reduce(living, nbytes) for nbytes in merging.sums_bytes)
    sums = (torch.empty(nbytes, dtype=torch.uint8, device="meta") for nbytes in merging.sums_bytes)
    return Merge(model, seconds, sum(all_reduce_bytes(total, len(living)) for total in sums))


@dataclass
class _Merging:
    """The state of one merge at the hosted nodes; the first fields are the arguments of `merge_models`.

    Attributes:
        piece_bytes: about how many bytes one sum carries.
        nodes: number of all nodes, living or not.
        model: `(d,)`, into which the result is written.
        living: the nodes that took part in the first sum.
        weight: the sum of their weights.
        sums_bytes: the bytes of each sum so far.
    """

    driver: Driver
    vectors: Mapping[int, Tensor]
    weights: Mapping[int, float]
    spans: list[Span]
    piece_bytes: int
    nodes: int
    model: Tensor
    living: tuple[int, ...] = ()
    weight: float = 0.0
    sums_bytes: list[int] = field(default_factory=list)

    def run(self) -> None:
        """Write the mean into `model`. The result is valid only if no node fails meanwhile."""
        magnitudes, spreads, farthest = self._compare_models()
        # This is the result in blocks that are the same at all nodes; the other blocks are overwritten below.
        vector = self.vectors[self._decoding_node]
        mean_weight = self.weight / len(self.living)
        for span in self.spans:
            span.view(self.model).copy_(span.view(vector) / mean_weight)
        finest_units = magnitudes / (2 ** (MAX_BITS - 1) - 1 - len(self.living))  # each node may round up
        bits = _choose_bits(farthest)
        is_near = (spreads > 0) & (spreads < MAX_SPREAD) & (bits < MAX_BITS)
        needs_all_bits = (spreads > 0) & ~is_near
        if is_near.any():
            units = magnitudes * spreads * (REACH * farthest / 2 ** (bits - 1))
            wrong = self._merge_blocks(is_near, torch.maximum(units, finest_units), bits)
            needs_all_bits |= self._add_up(wrong, is_from_all=True) > 0
        self._merge_blocks(needs_all_bits, finest_units, MAX_BITS)

    def _compare_models(self) -> _Comparison:
        """Set `living` and `weight`, and find out by two sums how far the living nodes' models are apart."""
        summaries = {
            node: summarize_blocks(x, self.weights[node], self.spans, self.nodes) for node, x in self.vectors.items()
        }
        total = Summary.read(self._add_up(summaries))
        self.living = self.driver.living_nodes
        self.weight = total.weight
        reports = {
            node: self._report_distances(node, Summary.read(vector), total) for node, vector in summaries.items()
        }
        by_node, by_block = self._add_up(reports, is_from_all=True).tensor_split([self.nodes])
        usual_square = max(fsum(by_block.tolist()), _TINY)  # torch's order of terms may differ between hosts
        farthest = sqrt(max(float(by_node.max()) / usual_square, 1.0))
        return _Comparison(total.magnitudes, by_block.sqrt(), farthest)

    @property
    def _decoding_node(self) -> int:
        """The hosted node whose decoded result is written to `model`: the first living one, or else the first."""
        return min(self.vectors, key=lambda node: node not in self.living)

    def _add_up(self, vectors: Mapping[int, Tensor], *, is_from_all: bool = False) -> Tensor:
        """Sum a vector over the living nodes, and count its bytes; with `is_from_all`, also over unmeasured ranks."""
        total = self.driver.add_up_all(vectors) if is_from_all else self.driver.add_up(vectors)
        self.sums_bytes.append(total.nbytes)
        return total

    def _report_distances(self, node: int, summary: Summary, total: Summary) -> Tensor:
        """Return a node's terms of two sums: each node's squared distance from the mean, and each block's mean square.

        Distances are in units of the blocks' magnitudes. A block's is 0 only if all nodes have the same block.
        """
        guess = summary.projections * self._compute_guess_factor(node)
        differences = (guess - total.projections) / total.magnitudes[:, None]
        squares = differences.square().sum(1).nan_to_num(0, 1, 1).clamp(max=1)
        differs = (summary.hashes * len(self.living) != total.hashes).any(1)
        by_node = squares.new_zeros(self.nodes)
        by_node[node] = (squares * differs).sum()
        share = self.weights[node] / self.weight if node in self.living else 0.0
        return torch.cat([by_node, (squares * share).clamp(min=_TINY) * differs]).float()

    def _compute_guess_factor(self, node: int) -> float:
        """Return the factor that makes a node's vector its guess of the sum of all."""
        return self.weight / self.weights[node] if self.weights[node] else 0.0

    def _merge_blocks(self, chosen: Tensor, units: Tensor, bits: int) -> dict[int, Tensor]:
        """Sum the `chosen` blocks over the nodes, in multiples of their `units`, and write their mean into `model`.

        Returns:
            By hosted node, `(blocks,)`: 1 where the node's guess was too far off to decode the block, else 0.
        """
        wrong = {node: torch.zeros_like(chosen, dtype=torch.int32) for node in self.vectors}
        progress = ProgressLines("averaging the models")
        all_pieces = [*self._split_pieces(chosen, bits)]
        for done, piece in enumerate(all_pieces):
            progress.show(done / len(all_pieces))
            if self.living != self.driver.living_nodes:
                break
            total = self._add_up({node: self._encode_piece(node, piece, units, bits) for node in self.vectors})
            word_counts = [len(rows) * count_words(span.length, bits) for span, rows in piece]
            parts = torch.split(total, word_counts)
            for (span, rows), part in zip(piece, parts, strict=True):
                for node in self.vectors:
                    wrong[node][span.blocks][rows] = self._decode(node, span, rows, units, bits, part).int()
        return wrong

    def _split_pieces(self, chosen: Tensor, bits: int) -> Iterator[Piece]:
        """Group the `chosen` blocks into pieces of about `piece_bytes`, each of which is one sum."""
        on_host = chosen.cpu()
        if not on_host.any():
            return
        host_rows = [on_host[span.blocks].nonzero()[:, 0] for span in self.spans]
        all_rows = torch.cat(host_rows).to(chosen.device)  # in one copy, since each makes the host wait for a GPU
        piece = []
        nbytes = 0
        for span, rows in zip(self.spans, torch.split(all_rows, [*map(len, host_rows)]), strict=True):
            if len(rows):
                piece.append((span, rows))
                nbytes += len(rows) * count_words(span.length, bits) * WORD_BITS // 8
            if nbytes >= self.piece_bytes or (piece and span is self.spans[-1]):
                yield piece
                piece = []
                nbytes = 0

    def _convert_to_units(self, node: int, span: Span, rows: Tensor, units: Tensor) -> Tensor:
        """Return a node's numbers in some blocks of a span, `(rows, length)`, as multiples of their units."""
        x = self.vectors[node]
        return span.view(x).index_select(0, rows).div_(units[span.blocks][rows, None].to(x.dtype))

    def _encode_piece(self, node: int, piece: Piece, units: Tensor, bits: int) -> Tensor:
        """Return a node's words for one sum, as a vector."""
        # Each node rounds with another offset, so that the errors of nodes with nearly the same number cancel.
        offset = (self.living.index(node) + 0.5) / len(self.living) if node in self.living else 0.5
        words = []
        for span, rows in piece:
            levels = self._convert_to_units(node, span, rows, units).add_(offset).floor_()
            words.append(pack_rows(_to_integers(levels), bits).view(-1))
        return torch.cat(words)

    def _decode(self, node: int, span: Span, rows: Tensor, units: Tensor, bits: int, words: Tensor) -> Tensor:
        """Decode the blocks `rows` of a span from the sum of all nodes' words; return which fail their checksum.

        The result of the decoding node is written into `model`.
        """
        guess_factor = self._compute_guess_factor(node) if bits < MAX_BITS else 0.0
        guess = _to_integers(self._convert_to_units(node, span, rows, units).mul_(guess_factor).round_())
        sums, is_wrong = unpack_rows(words.view(len(rows), -1), guess, bits)
        if node == self._decoding_node:
            dtype = self.vectors[node].dtype
            merged = sums.to(dtype).mul_((units[span.blocks][rows, None] / self.weight).to(dtype))
            span.view(self.model).index_copy_(0, rows, merged.to(self.model.dtype))
        return is_wrong


def _choose_piece_bytes(model_bytes: int, device_type: str) -> int:
    """Return the bytes of one sum: those of the device's pieces, or fewer if the model is small beside them."""
    affordable = max(int(model_bytes * _MAX_PIECE_SHARE), pieces.PIECE_BYTES)
    return min(pieces.choose_piece_bytes(device_type), affordable)


def _choose_bits(farthest: float) -> int:
    """Return the bits of a number, given `_Comparison.farthest`."""
    needed = min(MIN_BITS + int(log2(farthest / sqrt(2))), MAX_BITS)
    return WORD_BITS // (WORD_BITS // needed)  # as many as fit in a word with the same number of digits


def _to_integers(levels: Tensor) -> Tensor:
    return levels.nan_to_num_(0, 0, 0).clamp_(-(2**MAX_BITS), 2**MAX_BITS).long()
