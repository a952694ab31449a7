"""Low rank: each matrix M of the model is sent as two thin factors, M ~ P Q^T, from one step of power iteration:

    P = M Q, made orthonormal;    Q+ = M^T P;    C(M) = P Q+^T, the projection of M's columns onto those of P

The next message starts from Q+, so the columns turn towards M's largest singular vectors; the first Q is random, as are
columns that replace zero ones. A tensor is a matrix with its first dimension as rows; if it is a vector, or its factors
are not smaller, it is sent as it is. All nodes decode the same bits, since products are added in a fixed order.

Vogels, Karimireddy and Jaggi 2019 (arXiv:1905.13727), Algorithm 1, for one node's matrix. With a random Q, delta is at
least the smallest r / min(m, n) of all matrices; later ones usually do better, without a guarantee.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor, from_numpy

from decentral.compiled import jit
from decentral.compression.compiled_passes import update_target
from decentral.compression.compressor import Array, Compressor, Sink, Source
from decentral.compression.message_checks import read_numbers
from decentral.compression.random_key import RandomKey
from decentral.interface.peer import Block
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

    def factors(self, message: Array) -> tuple[Array, Array]:
        """Return views of P^T `(r, rows)` and Q^T `(r, columns)` in the message's numbers."""
        split = self.message_start + self.rank * self.rows
        return (
            message[self.message_start : split].reshape(self.rank, self.rows),
            message[split : self.message_start + self.message_size].reshape(self.rank, self.columns),
        )


@dataclass(frozen=True)
class LowRank(Compressor):
    """Low-rank compressor. A message has P^T and Q^T, or the plain numbers, of each tensor in the layout's order.

    Args:
        rank: r of every matrix.
    """

    rank: int = 1

    @cached_property
    def slices(self) -> tuple[TensorSlice, ...]:
        single_tensor = (Block("", (self.space.size,), 0),)
        return tuple(self._build_slices(self.space.layout or single_tensor))

    def _build_slices(self, layout: Any) -> Iterator[TensorSlice]:
        message_start = 0
        for block in layout:
            rows = block.shape[0] if block.shape else 1
            columns = int(np.prod(block.shape[1:], dtype=np.int64))
            rank = min(self.rank, rows, columns)
            is_smaller = len(block.shape) > 1 and rank * (rows + columns) < rows * columns
            piece = TensorSlice(block.start, rows, columns, rank if is_smaller else 0, message_start)
            yield piece
            message_start += piece.message_size

    @property
    def message_bytes(self) -> int:
        return sum(piece.message_size for piece in self.slices) * self.space.number_bytes

    @property
    def contraction(self) -> float:
        return min((p.rank / min(p.rows, p.columns) for p in self.slices if p.rank), default=1.0)

    def init_memory(self, key: RandomKey) -> Tensor:
        """Return the random initial Q^T of all matrices, concatenated."""
        size = sum(piece.rank * piece.columns for piece in self.slices)
        drawn = build_generator(key.seed, key.node, f"low rank {key.round}").standard_normal(size)
        return from_numpy(drawn.astype(self.space.number_type))

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:
        u = source.x - source.reference if source.reference.size else source.x
        unsendable = int(np.count_nonzero(~np.isfinite(u)))
        if unsendable:
            return unsendable
        initial_factors = (self.init_memory(key) if memory is None else memory).numpy()
        numbers = out.view(self.space.number_type)
        start = 0
        for piece in self.slices:
            part = u[piece.start : piece.start + piece.size]
            if piece.rank:
                end = start + piece.rank * piece.columns
                q = initial_factors[start:end].reshape(piece.rank, piece.columns)
                _factorize(part.reshape(piece.rows, piece.columns), q, *piece.factors(numbers), key)
                start = end
            else:
                numbers[piece.message_start : piece.message_start + piece.message_size] = part
        unsendable = int(np.count_nonzero(~np.isfinite(numbers)))
        if not unsendable and source.target.size:
            self._decode(numbers, Sink(source.target, source.step, True), key)
        return unsendable

    def _parse(self, message: Array, key: RandomKey) -> Array:  # noqa: ARG002
        return read_numbers(message, self.space)

    def _decode(self, parts: Array, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        for piece in self.slices:
            target = sink.target[piece.start : piece.start + piece.size]
            if piece.rank:
                _multiply(*piece.factors(parts), target, *sink[1:])
            else:
                numbers = parts[piece.message_start : piece.message_start + piece.message_size]
                update_target(target, 0, sink.weight, numbers, sink.adding)


def _factorize(matrix: Array, q: Array, p_out: Array, q_out: Array, key: RandomKey) -> None:
    """Write the factors of `matrix: (rows, columns)` to `p_out` and `q_out`, and replace Q^T, `q: (r, columns)`."""
    lengths = _row_norms(q)
    if not lengths.all():
        redrawn = (
            build_generator(key.seed, key.node, f"low rank anew {key.round}").standard_normal(q.size).reshape(q.shape)
        )
        q[lengths == 0] = redrawn[lengths == 0]
        lengths = _row_norms(q)
    p_out[:] = _orthonormalize((q / lengths[:, None]).astype(q.dtype) @ matrix.T)
    np.matmul(p_out, matrix, out=q_out)
    q[:] = q_out


def _row_norms(rows: Array) -> Array:
    return np.array([np.linalg.norm(row.astype(np.float64)) for row in rows])


def _orthonormalize(rows: Array) -> Array:
    """Orthonormalize rows by Gram-Schmidt, twice, in float64; dependent rows become zero."""
    out: Array = rows.astype(np.float64)
    for i in range(len(out)):
        for _ in range(2):
            out[i] -= (out[:i] @ out[i]) @ out[:i]
            length = np.linalg.norm(out[i])
            out[i] = out[i] / length if length > 0 else 0.0
    return out


@jit
def _multiply(p: Any, q: Any, target: Any, weight: Any, adding: Any) -> None:
    """Compute `target += weight * P Q^T`, or `<- P Q^T`, for a flat target; products are added column by column."""
    rank, columns = q.shape
    row = np.empty(columns, p.dtype)
    for i in range(p.shape[1]):
        factor = p[0, i]
        for j in range(columns):
            row[j] = factor * q[0, j]
        for k in range(1, rank):
            factor = p[k, i]
            for j in range(columns):
                row[j] += factor * q[k, j]
        update_target(target, i * columns, weight, row, adding)
