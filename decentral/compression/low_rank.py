"""Low rank: each matrix M of the model is sent as two thin factors, M ~ P Q^T, from one step of power iteration:

    P = M Q, made orthonormal;    Q+ = M^T P;    C(M) = P Q+^T, the projection of M's columns onto those of P

The next message starts from Q+, so the columns turn towards M's largest singular vectors; the first Q is random, as are
columns that replace zero ones. A tensor is a matrix with its first dimension as rows; if it is a vector, or its factors
are not smaller, it is sent as it is. All nodes decode the same bits, since products are added in a fixed order.

Vogels, Karimireddy and Jaggi 2019 (arXiv:1905.13727), Algorithm 1, for one node's matrix. With a random Q, delta is at
least the smallest r / min(m, n) of all matrices; later ones usually do better, without a guarantee.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache, reduce
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.compressor import Sink, Source, Space
from decentral.compression.in_place import InPlaceCompressor
from decentral.compression.random_key import RandomKey
from decentral.config import compression as config
from decentral.interface.peer import Block, Layout
from decentral.primitives.placement import CPU_PART, cut, split_range
from decentral.primitives.random_words import draw_uniform
from decentral.primitives.ranges import count_nonfinite
from decentral.primitives.weighted_sum import add_product_
from decentral.seeding import build_generator


class TensorSlice(NamedTuple):
    """The position of one parameter tensor in the vector, and of its part in the message, both in numbers."""

    start: int
    rows: int
    columns: int
    rank: int  # 0 if the tensor is sent as it is
    message_start: int

    @property
    def size(self) -> int:
        return self.rows * self.columns

    @property
    def message_size(self) -> int:
        return self.rank * (self.rows + self.columns) or self.size

    def locate(self, rows: slice) -> slice:
        """Return where some rows lie in the vector."""
        return slice(self.start + rows.start * self.columns, self.start + rows.stop * self.columns)

    def view_numbers(self, message: Tensor) -> Tensor:
        """Return the tensor's part of the message's numbers."""
        return cut(message, slice(self.message_start, self.message_start + self.message_size))

    def view_factors(self, message: Tensor, *repeats: int) -> tuple[Tensor, Tensor]:
        """Return views of P^T `(r, rows)` and Q^T `(r, columns)` in the message's numbers.

        Args:
            repeats: a further first dimension, for so many matrices of this shape that follow each other.
        """
        first = int(message.storage_offset()) + self.message_start
        apart = [self.message_size] * len(repeats)
        p = message.as_strided((*repeats, self.rank, self.rows), (*apart, self.rows, 1), first)
        first += self.rank * self.rows
        return p, message.as_strided((*repeats, self.rank, self.columns), (*apart, self.columns, 1), first)


@dataclass(frozen=True)
class LowRank(InPlaceCompressor):
    """Low-rank compressor. A message has P^T and Q^T, or the plain numbers, of each tensor in the layout's order.

    Args:
        rank: r of every matrix.
    """

    rank: int = 1

    @cached_property
    def slices(self) -> tuple[TensorSlice, ...]:
        single_tensor = (Block("", (self.space.size,), 0),)
        return tuple(self._build_slices(self.space.layout or single_tensor))

    def _build_slices(self, layout: Layout) -> Iterator[TensorSlice]:
        message_start = 0
        for block in layout:
            rows = block.shape[0] if block.shape else 1
            columns = prod(block.shape[1:])
            rank = min(self.rank, rows, columns)
            is_smaller = len(block.shape) > 1 and rank * (rows + columns) < rows * columns
            piece = TensorSlice(block.start, rows, columns, rank if is_smaller else 0, message_start)
            yield piece
            message_start += piece.message_size

    @cached_property
    def _runs(self) -> list[tuple[TensorSlice, int]]:
        """The slices, where a small matrix stands for so many of its shape that follow each other."""
        runs: list[tuple[TensorSlice, int]] = []
        for piece in self.slices:
            first, repeats = runs[-1] if runs else (piece, 0)
            is_alike = piece.rank and (piece.rows, piece.columns) == (first.rows, first.columns)
            if repeats and is_alike and (repeats + 1) * piece.size <= CPU_PART:
                runs[-1] = first, repeats + 1
            else:
                runs.append((piece, 1))
        return runs

    def count_bytes(self, size: int) -> int:  # noqa: ARG002
        return sum(piece.message_size for piece in self.slices) * self.space.number_bytes

    @property
    def contraction(self) -> float:
        return min((p.rank / min(p.rows, p.columns) for p in self.slices if p.rank), default=1.0)

    def init_memory(self, key: RandomKey, device: torch.device | str = "cpu") -> Tensor:
        """Return the random initial Q^T of all matrices, concatenated."""
        size = sum(piece.rank * piece.columns for piece in self.slices)
        drawn = build_generator(key.seed, key.node, f"low rank {key.round}").standard_normal(size)
        return torch.from_numpy(drawn).to(self.space.dtype).to(device, non_blocking=True)

    def _encode(self, source: Source, out: Tensor, key: RandomKey) -> Sequence[Tensor]:
        numbers = self.view_numbers(out)
        memory = self.init_memory(key, out.device) if source.memory is None else source.memory.to(out.device)
        counts = []
        start = 0
        for piece, repeats in self._runs:
            if piece.rank:
                own = slice(start, start + repeats * piece.rank * piece.columns)
                counts += _factorize(source, piece, cut(memory, own).view(repeats, piece.rank, -1), numbers)
                start = own.stop
            else:
                plain = piece.view_numbers(numbers)
                counts.append(count_nonfinite(plain.copy_(source.load_part(piece.locate(slice(0, piece.rows)), plain))))
        if source.memory is not None and source.memory is not memory:  # earlier releases stored it in CPU memory
            source.memory.copy_(memory)
        if source.sink is not None:
            self._decode(numbers, source.sink, key)
        return reduce(torch.add, counts), count_nonfinite(numbers)

    def _parse(self, message: Tensor, key: RandomKey) -> Tensor:  # noqa: ARG002
        return self.view_numbers(message)

    def _decode(self, parts: Tensor, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        for piece in self.slices:
            part = piece.locate(slice(0, piece.rows))
            if piece.rank:
                add_product_(cut(sink.target, part), sink.weight, *piece.view_factors(parts))
            else:
                sink.put_(piece.view_numbers(parts), part)


@lru_cache(maxsize=256)
def _draw_spare(shape: torch.Size, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return the random numbers that stand in for zero columns of any Q^T of a shape."""
    return draw_uniform(torch.empty(shape, dtype=dtype, device=device), 0).sub_(0.5)


def _factorize(source: Source, piece: TensorSlice, q: Tensor, numbers: Tensor) -> list[Tensor]:
    """Write the factors of a run of b matrices to the message, and replace their Q^T, `q: (b, r, columns)`.

    Returns:
        Counts of their elements that are not finite.
    """
    repeats = q.shape[0]

    def load(rows: slice, scratch: Tensor) -> Tensor:
        start = piece.locate(rows).start  # of several matrices, these are all rows
        return source.load_part(slice(start, start + scratch.numel()), scratch).view(repeats, -1, piece.columns)

    largest = torch.linalg.vector_norm(q, torch.inf, 2, keepdim=True)
    directions = torch.where(largest.bool(), q / largest, _draw_spare(q.shape, q.dtype, q.device)).mT
    parts = [*split_range(q, piece.rows, repeats * piece.columns)]
    counts = []
    products = []
    for rows, scratch in parts:
        matrices = load(rows, scratch)
        counts.append(count_nonfinite(matrices))
        products.append(torch.bmm(matrices, directions))
    is_whole = len(parts) == 1  # for a small matrix, each operation's overhead counts
    p, sent_q = piece.view_factors(numbers, repeats)
    p.copy_(torch.linalg.qr(products[0] if is_whole else torch.cat(products, 1)).Q.mT)
    torch.bmm(p if is_whole else p[..., rows], matrices, out=q)  # the last part is still loaded
    for rows, scratch in parts[:-1]:
        q.baddbmm_(p[..., rows], load(rows, scratch))
    sent_q.copy_(q)
    return counts


def build_low_rank(space: Space, section: config.LowRank) -> LowRank:
    """Build `low-rank`."""
    return LowRank(space, section.rank)
