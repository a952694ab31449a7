"""Low-rank factors of a model's matrices in one flat vector: products with them, and their orthonormalization."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from decentral.interface.peer import Block, Layout, Peer
from decentral.seeding import build_generator
from decentral.topology.stochastic_matrices import Floats

NEGLIGIBLE = 1e-4
"""Share of a row's norm below which its part orthogonal to earlier rows counts as rounding error."""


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


def split_layout(layout: Layout, rank: int) -> tuple[list[MatrixBlock], list[MatrixBlock]]:
    """Return the matrices to send as factors of rank r, and the tensors to send as they are."""
    matrices = [_to_matrix_block(block, rank) for block in layout]
    return [matrix for matrix in matrices if matrix.rank], [matrix for matrix in matrices if not matrix.rank]


def _to_matrix_block(block: Block, rank: int) -> MatrixBlock:
    rows = block.shape[0] if block.shape else 1
    columns = torch.Size(block.shape[1:]).numel()
    rank = min(rank, rows, columns)
    is_smaller = len(block.shape) > 1 and rank * (rows + columns) < 2 * rows * columns
    return MatrixBlock(block, rows, columns, rank if is_smaller else 0)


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
    factors: Tensor | None, x: Tensor, matrices: list[MatrixBlock], peer: Peer, j: int, turn: int
) -> Tensor:
    """Return the factors that both ends of the edge to j share, orthonormalized by matrix, as a flat vector."""
    sizes = _sizes(matrices, of_rows=turn % 2 == 1)
    total = sum(rank * length for rank, length in sizes)
    if x.is_meta:
        return x.new_empty(total)
    initial = _draw_normal(total, peer, j, turn) if factors is None else factors.cpu().double().numpy()
    result, start = np.array(initial), 0
    for rank, length in sizes:
        rows = result[start : start + rank * length].reshape(rank, length)
        for i in range(rank):
            if not _orthonormalize_row(rows, i):
                rows[i] = _draw_normal(total, peer, j, turn)[start : start + rank * length].reshape(rank, length)[i]
                _orthonormalize_row(rows, i)
        start += rank * length
    return torch.from_numpy(result).to(x.device, x.dtype)


def _draw_normal(size: int, peer: Peer, j: int, turn: int) -> Floats:
    """Draw normally distributed numbers, the same at both ends of an edge."""
    edge = f"power gossip {min(peer.node, j)}-{max(peer.node, j)} {turn}"
    return build_generator(peer.seed, -1, edge).standard_normal(size)


def _orthonormalize_row(rows: Floats, i: int) -> bool:
    """Orthonormalize row i against earlier rows, in place; return False if only rounding error is left of it.

    Rounding error would differ between the two ends of an edge if they compute on different machines.
    """
    initial_length = np.linalg.norm(rows[i])
    for _ in range(2 if i else 0):  # the second pass removes the rounding error of the first
        rows[i] -= (rows[:i] @ rows[i]) @ rows[:i]
    length = np.linalg.norm(rows[i])
    if not length > NEGLIGIBLE * initial_length:
        return False
    rows[i] /= length
    return True
