"""The code below 1 bit: PowerSGD, whose two thin factors travel along the trees in 4 bits.

With g a node's gradient of a matrix, e what the node has not sent yet, and mean the trees' average:

    M  = e + g
    P  = mean(M Q), made orthonormal            Q is the last R, made orthonormal; it is random at first
    R  = mean(M^T P)                            all nodes get P R^T
    e+ = M - P (M^T P, as it was sent)^T

Each node keeps its own error, so no errors have to cancel in a sum that is quantized. P and R are decoded from the same
bytes on all nodes, so unequal processors differ only by the rounding of one step. Q only probes, and may differ.

A gradient reaches later steps in full. So e is dropped if it is not finite, and if the weights have not changed since
the last backward pass and the script has not kept that gradient either, as with a GAN's discriminator. And if the
nodes' gradients fall far below their recent level, as after a spike, all nodes shrink e by the same factor.

Reference: Vogels, Karimireddy and Jaggi 2019 (arXiv:1905.13727).
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.orthonormal import orthonormalize
from decentral.compression.trees.block_codes import FACTOR_BITS, TREE_CODES, is_rotated
from decentral.compression.trees.matrix import Matrix
from decentral.compression.trees.memory import TRAILING_NUMBERS
from decentral.primitives.quantizer import BLOCK
from decentral.primitives.random_words import draw_uniform

LARGEST_FALL = 4.0
"""The factor by which gradients may lie below their recent level before the error is scaled down to them."""
LEVEL_DECAY = 0.9
"""What remains of the recent level after a step."""
COUNTED_NORM_BITS = 0.05
"""The most bits an element by which norms lower the rank. Those of a narrow matrix would leave no room for factors."""
LEVEL = Matrix(1, 1)
"""The sum of a gradient's magnitudes, which travels with P."""
_CHECKSUM_PRIME = 2**24 - 3  # float32 holds each checksum; none is 0, as that of a new error is


class Group(NamedTuple):
    """Matrices of one shape in a bucket, which are computed as one batch."""

    indices: list[int]
    matrix: Matrix
    rank: int

    @property
    def left(self) -> Matrix:
        return Matrix(self.matrix.rows, self.rank)

    @property
    def right(self) -> Matrix:
        return Matrix(self.matrix.columns, self.rank)


def choose_rank(matrix: Matrix, bits: float) -> int:
    """Return the rank whose messages are nearest to so many bits an element; 0 if the whole matrix takes fewer."""
    element_bytes = TREE_CODES[FACTOR_BITS].count_bytes(BLOCK) / BLOCK
    norm_bytes = min(sum(matrix) + count_dense_bytes(LEVEL), COUNTED_NORM_BITS / 8 * matrix.size)
    rank = max(1, round((bits / 8 * matrix.size - norm_bytes) / (element_bytes * sum(matrix) + 4)))
    rank = min(rank, (matrix.rows - 1) // 4)  # so that R takes less than a byte for each element of the matrix
    group = Group([], matrix, rank)
    is_smaller = sum(map(count_dense_bytes, (LEVEL, group.left, group.right))) < count_dense_bytes(matrix)
    return rank if rank > 0 and is_smaller else 0


def count_dense_bytes(matrix: Matrix, bits: float = FACTOR_BITS) -> int:
    """Return the bytes of a message with each element of a matrix, and with its norms."""
    return TREE_CODES[bits].count_bytes(matrix.size) + matrix.norm_bytes * is_rotated(bits)


def group_matrices(matrices: Sequence[Matrix], bits: float, *, is_batched: bool) -> tuple[list[Group], list[int]]:
    """Return the groups of the matrices that are sent as factors, and the indices of those that are sent whole.

    Args:
        is_batched: whether equal shapes share a group. That saves launches, but rounding then depends on the bucket.
    """
    groups: dict[object, Group] = {}
    whole = []
    for index, matrix in enumerate(matrices):
        if rank := choose_rank(matrix, bits):
            groups.setdefault(matrix if is_batched else index, Group([], matrix, rank)).indices.append(index)
        else:
            whole.append(index)
    return [*groups.values()], whole


class Factorization:
    """One step of a group of b matrices: `probe`, `project` and `expand`, with an average between each two.

    Args:
        kept: what the node keeps of each matrix, one after the other: e, R, the recent level, the weights' checksum.
    """

    def __init__(self, group: Group, kept: Tensor) -> None:
        self._kept = kept
        sizes = [group.matrix.size, group.right.size, *[1] * TRAILING_NUMBERS]
        errors, right, levels, checksums = kept.view(len(group.indices), -1).split_with_sizes(sizes, 1)
        self.errors = errors.view(-1, *group.matrix)
        self._right = right.view(-1, *group.right)
        self._levels = levels[..., None]
        self._checksums = checksums[..., None]

    def forget(self, is_nonfinite: Tensor, weights: Tensor, is_accumulated: Tensor | None) -> None:
        """Drop what the last backward pass has left, where that pass did not count.

        Args:
            is_nonfinite: `()`, whether its mean was not finite.
            weights: `(b, rows, columns)` in float32. Their version would not show the step of a fused optimizer.
            is_accumulated: `(b, 1, 1)`, whether the gradient contains its mean.
        """
        _clear_(self._kept, is_nonfinite)
        checksums = weights.view(torch.int32).sum((1, 2), keepdim=True, dtype=torch.int32) % _CHECKSUM_PRIME + 1
        is_discarded = self._checksums == checksums
        self._checksums.copy_(checksums)
        _clear_(self.errors, is_discarded if is_accumulated is None else is_discarded & ~is_accumulated)

    def probe(self, gradients: Tensor) -> tuple[Tensor, Tensor]:
        """Take in `gradients: (b, rows, columns)` in float32; return this node's terms of the levels and of P."""
        self._gradients = gradients
        self.errors.add_(gradients)
        spare = draw_uniform(self._right[0], 0).sub_(0.5).mul_((12 / gradients.shape[2]) ** 0.5)  # columns of norm 1
        directions = orthonormalize(self._right, spare)
        return torch.linalg.vector_norm(gradients, 1, (1, 2)), (directions.mT @ self.errors.mT).mT

    def replace_gradients(self, gradients: Tensor) -> None:
        """Take in other gradients in place of those that `probe` was given."""
        self.errors.add_(gradients - self._gradients)
        self._gradients = gradients

    def project(self, levels: Tensor, left: Tensor) -> Tensor:
        """Return this node's term of R, given the means of what `probe` has returned."""
        levels = levels.view_as(self._levels)
        has_fallen = self._levels > LARGEST_FALL * levels
        shares = torch.where(has_fallen, levels / self._levels, 1.0)
        if not has_fallen.is_cpu or has_fallen.any():
            torch.lerp(self._gradients, self.errors, shares, out=self.errors)
        self._levels.copy_(torch.maximum(levels, LEVEL_DECAY * shares * self._levels))
        self._left = orthonormalize(left.view(*self.errors.shape[:2], -1))
        return (self._left.mT @ self.errors).mT

    def expand(self, sent: Tensor, right: Tensor) -> Tensor:
        """Overwrite the gradients by the mean, and return them; given this node's term of R as it was sent, and R."""
        self._right.copy_(right.view_as(self._right))
        # A copy, since a product in main memory may round by the addresses of its operands.
        self.errors.baddbmm_(self._left, sent.view_as(self._right).clone().mT, alpha=-1)
        return torch.bmm(self._left, self._right.mT, out=self._gradients)


def _clear_(values: Tensor, where: Tensor) -> None:
    if not where.is_cpu or where.any():
        values.masked_fill_(where, 0.0)
