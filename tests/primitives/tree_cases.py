"""Buckets of a node with children, as arguments of the primitives of the tree all-reduce."""

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from decentral.compression.trees.block_codes import TREE_CODES, has_error_feedback
from decentral.compression.trees.matrix import Matrix
from decentral.primitives.norms import measure_norms_
from decentral.primitives.pieces import COUNT_BYTES, Operands, Piece, PieceTable, Slot, view_count

Bucket = tuple[Tensor, Operands, PieceTable]
CPU = torch.device("cpu")
MATRICES = [Matrix(37, 19), Matrix(1, 1), Matrix(3, 1301), Matrix(131, 1), Matrix(70, 3), Matrix(16, 64)]
DTYPES = (torch.bfloat16, torch.float16, torch.float64)
NODES = 3
CHILDREN = 2
STEP = 100_001


def draw_gradient(matrices: Sequence[Matrix], seed: int = 0) -> Tensor:
    """Return rows and columns of very different sizes. The second of each is zero, and the third row is tiny."""
    generator = torch.Generator().manual_seed(seed)
    parts = []
    for rows, columns in matrices:
        row_sizes = torch.randn(rows, 1, generator=generator).mul(2).exp()
        column_sizes = torch.randn(columns, generator=generator).mul(2).exp()
        part = torch.randn(rows, columns, generator=generator) * row_sizes * column_sizes * 1e-3
        part[1:2] = 0
        part[:, 1:2] = 0
        part[2:3] *= 1e-30
        parts.append(part.view(-1))
    return torch.cat(parts)


def build_bucket(matrices: Sequence[Matrix], bits: int, gradient: Tensor, step: int = STEP) -> Bucket:
    """Return a bucket with its norms, whose matrices travel in two pieces each.

    The children's messages have arrived, and the errors are partly beyond the bound of their feedback.
    """
    generator = torch.Generator().manual_seed(step)
    counts = [-(-matrix.size // 64) for matrix in matrices]
    blocks = sum(counts)
    slots = []
    pieces = []
    start, first_code, message = 0, COUNT_BYTES, 0
    for matrix, count in zip(matrices, counts, strict=True):
        slots.append(Slot(start, *matrix, first_code))
        for first, stop in ((0, count // 2), (count // 2, count)):
            place = message + first
            pieces += [Piece(*slots[-1], first, stop - first, place, blocks + place, CHILDREN, blocks)] * (stop > first)
        start += matrix.size
        first_code += matrix.norm_bytes
        message += count
    table = PieceTable(slots, pieces, TREE_CODES[bits], NODES, CPU)
    norms = torch.zeros(first_code, dtype=torch.uint8)
    view_count(norms).fill_(step - 1)
    measure_norms_.definition(gradient, norms, table)
    messages = TREE_CODES[bits].pack(torch.randn((1 + CHILDREN) * blocks * 64, generator=generator))
    errors = torch.randn(start * has_error_feedback(bits), generator=generator) * 0.01
    return gradient, Operands(norms, messages, errors, torch.full((2,), -1, dtype=torch.int32), step), table


def list_buckets() -> Iterator[Bucket]:
    """Yield buckets of all widths and dtypes, at the ends of float32, not finite, and after a step that was not."""
    small = MATRICES[:2]
    for bits in TREE_CODES:
        yield build_bucket(MATRICES, bits, draw_gradient(MATRICES, bits))
    for bits in (2, 32):
        yield from (build_bucket(small, bits, draw_gradient(small).double().div(3).to(dtype)) for dtype in DTYPES)
    yield from (build_bucket(MATRICES, bits, draw_gradient(MATRICES).bfloat16()) for bits in (4, 16))
    for bits in (2, 4):
        for factor in (0.0, 1e-38, 1e37):
            gradient, operands, table = build_bucket(small, bits, draw_gradient(small) * factor)
            yield gradient, operands._replace(messages=torch.zeros_like(operands.messages)), table
    for bits, value in ((1, torch.nan), (2, -torch.inf), (4, torch.nan), (4, torch.inf), (16, torch.inf)):
        yield build_bucket(small, bits, draw_gradient(small).index_fill_(0, torch.tensor(100), value))
    gradient, operands, table = build_bucket(small, 2, draw_gradient(small))
    operands.errors[5] = torch.nan
    operands.nonfinite[(STEP - 1) % 2] = STEP - 1
    yield gradient, operands, table


def list_measurements() -> Iterator[tuple[Any, ...]]:
    """A kernel's sums have another order, but none of these lies at the boundary between two codes."""
    matrices = [*MATRICES, Matrix(1100, 2), Matrix(9, 256), Matrix(130, 16), Matrix(5, 17)]
    for dtype in (torch.float32, *DTYPES):
        gradient = draw_gradient(matrices).to(dtype)
        gradient[[3, -1, -20]] = torch.tensor([-torch.inf, torch.nan, torch.inf], dtype=dtype)
        _, operands, table = build_bucket(matrices, 4, gradient)
        yield gradient, operands.norms.fill_(0xFF), table


def list_encodings() -> Iterator[tuple[Any, ...]]:
    for gradient, operands, table in list_buckets():
        yield gradient, operands, table, 1, len(table.pieces)
    yield *next(list_buckets()), 1, 1


def list_decodings() -> Iterator[tuple[Any, ...]]:
    yield from list_buckets()
    for bits, dtype in ((1, torch.float32), (2, torch.bfloat16), (4, torch.float32), (16, torch.float32)):
        gradient, operands, table = build_bucket(MATRICES[:1], bits, draw_gradient(MATRICES[:1]).to(dtype))
        operands.messages[: table.block_bytes] = table.code.pack(torch.full((64,), torch.nan))
        yield gradient, operands, table
