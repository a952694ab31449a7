"""A gradient as a matrix, whose rows and columns have the norms of `primitives/norms.py`."""

from collections.abc import Sequence
from functools import cache
from itertools import accumulate
from math import prod
from operator import mul
from typing import NamedTuple

import torch
from torch import Tensor

LEAST_TRANSPOSED_WIDTH = 64


class Matrix(NamedTuple):
    """The shape of a gradient, as rows that follow each other in memory."""

    rows: int
    columns: int

    @classmethod
    def of_shape(cls, shape: Sequence[int]) -> "Matrix":
        """Return the matrix of a contiguous tensor: a vector is one column, and the fewest norms cover other shapes."""
        size = prod(shape)
        dimensions = [length for length in shape if length != 1]
        if len(dimensions) < 2 or size == 0:
            return cls(size, 1)
        candidates = [cls(rows, size // rows) for rows in accumulate(dimensions[:-1], mul)]
        return min(candidates, key=lambda matrix: matrix.norm_bytes)

    @classmethod
    def of_parameter(cls, parameter: Tensor) -> "Matrix":
        """Return the matrix of a gradient that has the strides of its parameter, as in a bucket of DDP."""
        return _find_matrix(parameter.shape, parameter.stride(), parameter.is_complex())

    @property
    def size(self) -> int:
        return self.rows * self.columns

    @property
    def oriented(self) -> "Matrix":
        """The shape in which factors project each column: this one, or its transpose.

        The shorter the columns, the more of them a rank holds. But a small row is then at the mercy of the large ones,
        and the columns of a narrow layer are often raw features of very different sizes.
        """
        return Matrix(self.columns, self.rows) if self.rows > self.columns >= LEAST_TRANSPOSED_WIDTH else self

    @property
    def norm_bytes(self) -> int:
        """The length of the matrix's codes: those of the rows' norms, of the columns' weights, and of their peaks."""
        return self.rows + 2 * self.columns if self.size else 0


@cache
def _find_matrix(shape: tuple[int, ...], strides: tuple[int, ...], is_complex: bool) -> Matrix:
    lengths = [length for _, length in sorted(zip(strides, shape, strict=True), reverse=True)]
    return Matrix.of_shape([*lengths, 2] if is_complex else lengths)


def flatten_as_in_bucket(tensor: Tensor, parameter: Tensor) -> Tensor:
    """Return the real elements of a tensor with a parameter's shape, in the order of `Matrix.of_parameter`."""
    tensor = tensor.detach()
    if not parameter.is_contiguous():
        tensor = tensor.permute(sorted(range(tensor.dim()), key=parameter.stride, reverse=True))
    return (torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor).reshape(-1)


def view_as_parameter(values: Tensor, parameter: Tensor) -> Tensor:
    """Undo `flatten_as_in_bucket`: return a view of its result that has the parameter's shape and order."""
    if parameter.is_complex():
        values = torch.view_as_complex(values.view(-1, 2))
    if parameter.is_contiguous():
        return values.view(parameter.shape)
    order = sorted(range(parameter.dim()), key=parameter.stride, reverse=True)
    return values.view([parameter.shape[dimension] for dimension in order]).movedim([*range(len(order))], order)
