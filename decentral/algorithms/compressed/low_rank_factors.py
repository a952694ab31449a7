"""Low-rank factors of a model's matrices in one flat vector: products with them, and their orthonormalization."""

from collections.abc import Sequence
from typing import NamedTuple
from zlib import crc32

import torch
from torch import Tensor

from decentral.compression import orthonormal
from decentral.interface.peer import Block, Layout
from decentral.primitives.random_words import draw_uniform
from decentral.seeding import build_generator


class MatrixBlock(NamedTuple):
    """A parameter tensor as a matrix, by its first dimension; rank 0 if it is sent as it is."""

    block: Block
    rows: int
    columns: int
    rank: int

    def of(self, flat: Tensor, odd: bool) -> Tensor:
        """Return a view `(rows, columns)` of a flat vector, transposed in odd iterations."""
        matrix = self.block.of(flat).view(self.rows, self.columns)
        return matrix.T if odd else matrix


def split_layout(layout: Layout, rank: int, *, sends_both: bool = False) -> tuple[list[MatrixBlock], list[MatrixBlock]]:
    """Return the matrices to send as factors of rank r, and the tensors to send as they are.

    Args:
        sends_both: whether a round sends both factors, and not one of them in turn.
    """
    matrices = [_to_matrix_block(block, rank, 1.0 if sends_both else 0.5) for block in layout]
    return [matrix for matrix in matrices if matrix.rank], [matrix for matrix in matrices if not matrix.rank]


def _to_matrix_block(block: Block, rank: int, sent_share: float) -> MatrixBlock:
    rows = block.shape[0] if block.shape else 1
    columns = torch.Size(block.shape[1:]).numel()
    rank = min(rank, rows, columns)
    is_smaller = len(block.shape) > 1 and sent_share * rank * (rows + columns) < rows * columns
    return MatrixBlock(block, rows, columns, rank if is_smaller else 0)


def join_tensors(x: Tensor, tensors: list[MatrixBlock]) -> Tensor:
    """Return a copy of some tensors of `x: (d,)`, as a flat vector."""
    return torch.cat([x[:0], *(each.block.of(x).reshape(-1) for each in tensors)])


def add_tensors_(x: Tensor, tensors: list[MatrixBlock], joined: Tensor) -> None:
    """Add a flat vector, such as one from `join_tensors`, to those tensors of `x: (d,)`."""
    parts = torch.split(joined, [each.rows * each.columns for each in tensors])
    for each, part in zip(tensors, parts, strict=True):
        each.block.of(x).add_(part.view(each.block.shape))


def _split(factors: Tensor, sizes: Sequence[tuple[int, int]]) -> list[Tensor]:
    """Return the factors `(r, length)` of each matrix, as views of a flat vector."""
    parts = torch.split(factors, [rank * length for rank, length in sizes])
    return [part.view(size) for part, size in zip(parts, sizes, strict=True)]


def _sizes(matrices: list[MatrixBlock], of_rows: bool) -> list[tuple[int, int]]:
    return [(matrix.rank, matrix.rows if of_rows else matrix.columns) for matrix in matrices]


def compute_products(x: Tensor, matrices: list[MatrixBlock], known: Tensor, odd: bool) -> Tensor:
    """Return (M Q)^T of each matrix, or in odd iterations (M^T P)^T, as a flat vector."""
    factors = _split(known, _sizes(matrices, of_rows=odd))
    products = [factor @ matrix.of(x, odd).T for matrix, factor in zip(matrices, factors, strict=True)]
    return torch.cat([x[:0], *(product.reshape(-1) for product in products)])


def add_products(
    x: Tensor, matrices: list[MatrixBlock], found: Tensor, known: Tensor, odd: bool, weight: float
) -> None:
    """Compute M += weight P Q^T for each matrix, or in odd iterations M^T += weight Q P^T."""
    outer, inner = _split(found, _sizes(matrices, of_rows=not odd)), _split(known, _sizes(matrices, of_rows=odd))
    for matrix, found_factor, known_factor in zip(matrices, outer, inner, strict=True):
        matrix.of(x, odd).add_(found_factor.T @ known_factor, alpha=weight)


def orthonormalize(
    factors: Tensor | None, x: Tensor, matrices: list[MatrixBlock], seed: int, purpose: str, *, of_rows: bool
) -> Tensor:
    """Return factors that several nodes share, orthonormalized by matrix, as a flat vector.

    Args:
        factors: P^T of each matrix if they are `of_rows`, or else Q^T; None for random ones.
        purpose: names the random numbers, which also replace dependent rows; those nodes must give the same.
    """
    sizes = _sizes(matrices, of_rows)
    total = sum(rank * length for rank, length in sizes)
    if x.is_meta:
        return x.new_empty(total)
    if factors is None:
        factors = torch.from_numpy(build_generator(seed, -1, purpose).standard_normal(total))
    result = factors.to(x, copy=True)
    spares = draw_uniform(result, crc32(purpose.encode())).sub_(0.5)
    for rows, spare in zip(_split(result, sizes), _split(spares, sizes), strict=True):
        rows.copy_(orthonormal.orthonormalize(orthonormal.orthonormalize(rows.T, spare.T)).T)
    return result
