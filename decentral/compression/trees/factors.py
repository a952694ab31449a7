"""The code below 1 bit: PowerSGD, whose two thin factors travel along the trees in 4 bits.

With g a node's gradient of a matrix, in the shape of `Matrix.oriented`, e what the node has not sent yet, and mean the
trees' average:

    M  = e + g
    P  = mean(M Q), made orthonormal            Q is the last R, made orthonormal; it is random at first
    R  = mean(M^T P)                            all nodes get P R^T
    e+ = M - P (M^T P, as it was sent)^T

Each node keeps its own error, so no errors have to cancel in a sum that is quantized. P and R are decoded from the same
bytes on all nodes, so unequal processors differ only by the rounding of one step. Q only probes, and may differ.

The rows of both factors have the scales of `row_scales.py`, on which the nodes agree while P travels. Those of R come
from the peaks of M's columns, and R is divided by them. Those of P come too late for that, but any P gives a projection
of M. They only clip the quantizer's error in its small rows.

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
from decentral.compression.trees.memory import find_largest_kept_rank, list_kept_sizes
from decentral.compression.trees.row_scales import find_shares
from decentral.primitives.norms import LEAST_DIVISOR
from decentral.primitives.quantizer import BLOCK
from decentral.primitives.random_words import draw_uniform

LARGEST_FALL = 4.0
"""The factor by which gradients may lie below their recent level before the error is scaled down to them."""
LEVEL_DECAY = 0.9
"""What remains of the recent level after a step."""
COUNTED_NORM_BITS = 0.05
"""The most bits an element by which norms lower the rank. Those of a narrow matrix would leave no room for factors."""
HEADROOM = 2.0
"""The factor by which a row of the mean P may exceed its scale, since the nodes' terms cancel more in other rows."""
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
        """P^T, so that a block of the quantizer has one direction."""
        return Matrix(self.rank, self.matrix.oriented.rows)

    @property
    def right(self) -> Matrix:
        """R^T."""
        return Matrix(self.rank, self.matrix.oriented.columns)


class Probe(NamedTuple):
    """What a node has found of b matrices."""

    levels: Tensor  # (b,)
    left: Tensor  # (b, rank, rows of M), its term of P^T
    shares: tuple[Tensor, Tensor]  # (b, rows of M) and (b, columns of M), from which P's and R's scales follow


def choose_rank(matrix: Matrix, bits: float) -> int:
    """Return the rank whose messages are nearest to so many bits an element; 0 if the whole matrix takes fewer."""
    direction_bytes = sum(matrix) * TREE_CODES[FACTOR_BITS].count_bytes(BLOCK) / BLOCK
    fixed_bytes = sum(matrix) / 2 + count_dense_bytes(LEVEL)
    counted_bytes = min(fixed_bytes, COUNTED_NORM_BITS / 8 * matrix.size)
    rank = max(1, round((bits / 8 * matrix.size - counted_bytes) / (direction_bytes or 1)))
    rank = min(rank, find_largest_kept_rank(matrix))
    return rank if rank > 0 and fixed_bytes + rank * direction_bytes < count_dense_bytes(matrix) else 0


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


def draw_spare_directions(right: Matrix, device: torch.device) -> Tensor:
    """Return random rows of about the norm 1, which probe in place of those that an R^T of this shape lacks."""
    like = torch.empty(right, dtype=torch.float32, device=device)
    return draw_uniform(like, 0).sub_(0.5).mul_((12 / right.columns) ** 0.5)


class Factorization:
    """One step of a group of b matrices: `probe`, `project` and `expand`, with an average between each two.

    Args:
        kept: what the node keeps of each matrix, one after the other; see `list_kept_sizes`.
    """

    def __init__(self, group: Group, kept: Tensor) -> None:
        self._kept = kept
        sizes = list_kept_sizes(group.matrix, group.rank)
        errors, right, levels, checksums = kept.view(len(group.indices), -1).split_with_sizes(sizes, 1)
        self.errors = errors.view(-1, *group.matrix)
        self._is_transposed = group.matrix.oriented != group.matrix
        self._oriented = self.errors.mT if self._is_transposed else self.errors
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

    def probe(self, gradients: Tensor, spare: Tensor) -> Probe:
        """Take in `gradients: (b, rows, columns)` in float32; `spare` is that of `draw_spare_directions`."""
        self._gradients = gradients
        self.errors.add_(gradients)
        left = orthonormalize(self._right.mT, spare.T).mT @ self._oriented.mT
        along = 2 if self._is_transposed else 1
        peaks = torch.maximum(self.errors.amax(along), self.errors.amin(along).neg_())  # far faster than a norm
        shares = (find_shares(left.abs().amax(1)), find_shares(peaks))
        return Probe(torch.linalg.vector_norm(gradients, 1, (1, 2)), left, shares)

    def project(self, levels: Tensor, left: Tensor, scales: Sequence[Tensor], gradients: Tensor | None) -> Tensor:
        """Return this node's scaled term of R^T. It is that of the M which was probed, since only that fits the scales.

        Args:
            levels, left: the flat means of a `Probe`'s.
            scales: of P's and R's rows, flat, as all nodes have agreed on them.
            gradients: are owed in place of those that `probe` was given.
        """
        count, rows, _ = self._oriented.shape
        left_scales, self._scales = (each.view(count, 1, -1) for each in scales)
        left = left.view(count, -1, rows)
        limits = left.abs().amax(2, keepdim=True).mul_(HEADROOM) * left_scales
        self._left = orthonormalize(left.clamp_(-limits, limits).mT)
        levels = levels.view_as(self._levels)
        has_fallen = self._levels > LARGEST_FALL * levels
        shares = torch.where(has_fallen, levels / self._levels, 1.0)
        right = (self._left.mT @ self._oriented).mul_(shares).div_(self._scales.clamp(min=LEAST_DIVISOR))
        if gradients is not None:
            self.errors.add_(gradients - self._gradients)
            self._gradients = gradients
        if not has_fallen.is_cpu or has_fallen.any():
            torch.lerp(self._gradients, self.errors, shares, out=self.errors)
        self._levels.copy_(torch.maximum(levels, LEVEL_DECAY * shares * self._levels))
        return right

    def expand(self, sent: Tensor, right: Tensor) -> Tensor:
        """Overwrite the gradients by the mean, and return them; given what `project` has sent, and its mean."""
        # In new memory, since a product in CPU memory may round by the addresses of its operands.
        sent, right = (each.view_as(self._right) * self._scales for each in (sent, right))
        self._right.copy_(right)
        self.errors.baddbmm_(*self._order_factors(sent), alpha=-1)
        return torch.bmm(*self._order_factors(right), out=self._gradients)

    def _order_factors(self, right: Tensor) -> tuple[Tensor, Tensor]:
        """Return two matrices whose product is P R^T in the shape of the gradients, given R^T."""
        return (right.mT, self._left.mT) if self._is_transposed else (self._left, right)


def _clear_(values: Tensor, where: Tensor) -> None:
    if not where.is_cpu or where.any():
        values.masked_fill_(where, 0.0)
