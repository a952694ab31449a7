"""The scale of each element of a gradient matrix, from one byte for each row and two for each column.

Rotation gives all elements of a block the same error, and Adam would magnify it in the small ones. So each element is
first divided by a scale s that is about its own size:

    r_i  = mean_j |g_ij|                                            the norm of a row
    c_j  = max(mean_i q_ij, max_i q_ij / 8), q_ij = |g_ij| / r_i    the weight of a column within its rows
    m_j  = max_i |g_ij|                                             the peak of a column
    s_ij = min(r_i c_j, m_j / 2)

Then |g_ij| <= 8 s_ij, so no element drowns its neighbors. The peak protects a small column whose entries lie in small
rows. A row or column of zeros has the scale 0, and decodes to zeros. Nothing is squared, so nothing underflows.

Each of the three is rounded up to a byte, in which larger values have larger codes. Nodes combine their bytes by the
maximum, which is exact in any order, and so all of them use the same scales.
"""

from collections.abc import Sequence
from functools import cache
from itertools import accumulate
from math import prod
from operator import mul
from typing import NamedTuple

import torch
from torch import Tensor

OUTLIER = 8.0
"""The largest ratio of an element to its scale."""
PEAK_SHARE = 0.5
"""The largest scale of a column, as a fraction of its peak."""
LEAST_SCALE = 2.0**-126
"""Divides in place of a smaller scale."""
NORM_SHIFT = 23
"""The code of a row's norm or a column's peak is the exponent of the next power of two in float32, or 0 for zero."""
LARGEST_NORM = 254 << NORM_SHIFT
WEIGHT_SHIFT = 21
"""The code of a column's weight has two bits of the mantissa too, and covers 2^-48 to 2^16."""
LEAST_WEIGHT = 317 << WEIGHT_SHIFT
LARGEST_WEIGHT = LEAST_WEIGHT + (255 << WEIGHT_SHIFT)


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


def measure_norms(gradient: Tensor) -> Tensor:
    """Return the codes of a gradient `(rows, columns)` in float32, as `(rows + 2 columns,)` uint8."""
    magnitudes = gradient.abs()
    row_codes = _encode_norms(magnitudes.mean(1))
    relative = magnitudes / _decode_norms(row_codes).clamp(min=LEAST_SCALE)[:, None]
    means = relative.mean(0)
    weights = torch.where(means.isfinite(), torch.maximum(means, relative.amax(0) / OUTLIER), 1.0)
    weight_bits = weights.view(torch.int32).clamp(LEAST_WEIGHT, LARGEST_WEIGHT)
    weight_codes = _shift_upward(weight_bits - LEAST_WEIGHT, WEIGHT_SHIFT)
    return torch.cat([row_codes, weight_codes, _encode_norms(magnitudes.amax(0))]).to(torch.uint8)


def compute_scales(codes: Tensor, matrix: Matrix, first: int, stop: int) -> Tensor:
    """Return the scales of a matrix's elements from `first` to `stop`, given its codes `(norm_bytes,)`."""
    first_row, skipped = divmod(first, matrix.columns)
    row_codes, weight_codes, peak_codes = codes.int().split([matrix.rows, matrix.columns, matrix.columns])  # type: ignore[no-untyped-call]
    row_norms = _decode_norms(row_codes[first_row : -(-stop // matrix.columns)])
    weights = ((weight_codes << WEIGHT_SHIFT) + LEAST_WEIGHT).view(torch.float32)
    scales = torch.minimum(row_norms[:, None] * weights, _decode_norms(peak_codes) * PEAK_SHARE)
    return scales.view(-1)[skipped : skipped + stop - first]


def _encode_norms(norms: Tensor) -> Tensor:
    return _shift_upward((norms.view(torch.int32) & 0x7FFFFFFF).clamp(max=LARGEST_NORM), NORM_SHIFT)


def _decode_norms(codes: Tensor) -> Tensor:
    return (codes << NORM_SHIFT).view(torch.float32)


def _shift_upward(bits: Tensor, shift: int) -> Tensor:
    """Divide integers by 2^shift, and round up."""
    return (bits + ((1 << shift) - 1)) >> shift
