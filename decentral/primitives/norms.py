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

import torch
from torch import Tensor

from decentral.primitives.dispatch import primitive
from decentral.primitives.pieces import CACHED_ELEMENTS, PieceTable

OUTLIER = 8.0
"""The largest ratio of an element to its scale."""
PEAK_SHARE = 0.5
"""The largest scale of a column, as a fraction of its peak."""
LEAST_DIVISOR = 2.0**-126
"""Divides in place of a smaller scale."""
NORM_SHIFT = 23
"""The code of a row's norm or a column's peak is the exponent of the next power of two in float32, or 0 for zero."""
LARGEST_NORM = 254 << NORM_SHIFT
WEIGHT_SHIFT = 21
"""The code of a column's weight has two bits of the mantissa too, and covers 2^-48 to 2^16."""
LEAST_WEIGHT = 317 << WEIGHT_SHIFT
LARGEST_WEIGHT = LEAST_WEIGHT + (255 << WEIGHT_SHIFT)


@primitive(loop=True, kernel=True)
def measure_norms_(gradient: Tensor, norms: Tensor, table: PieceTable) -> None:
    """Write the codes of each parameter of a bucket's `gradient: (d,)` into their place in `norms`."""
    for start, rows, columns, first_code in table.slots:
        codes = measure_norms(gradient[start : start + rows * columns].view(rows, columns))
        norms[first_code : first_code + len(codes)] = codes


def measure_norms(gradient: Tensor) -> Tensor:
    """Return the codes of a gradient `(rows, columns)`, as `(rows + 2 columns,)` uint8."""
    rows, columns = gradient.shape
    # The loop takes over in the middle of a run. In float64, the order of its sums changes no code.
    wide = torch.float64 if gradient.is_cpu else torch.float32
    row_codes = []
    sums = gradient.new_zeros(columns, dtype=wide)
    largest, peaks = gradient.new_zeros(2, columns, dtype=torch.float32)
    for part in gradient.split(-(-CACHED_ELEMENTS // columns) if gradient.is_cpu else rows):  # type: ignore[no-untyped-call]
        magnitudes = part.float().abs()
        peaks = torch.maximum(peaks, magnitudes.amax(0))
        row_codes.append(_encode_norms((magnitudes.sum(1, dtype=wide) / columns).float()))
        relative = magnitudes.div_(_decode_norms(row_codes[-1]).clamp(min=LEAST_DIVISOR)[:, None])
        sums += relative.sum(0, dtype=wide)
        largest = torch.maximum(largest, relative.amax(0))
    means = (sums / rows).float()
    weights = torch.where(means.isfinite(), torch.maximum(means, largest / OUTLIER), 1.0)
    weight_bits = weights.view(torch.int32).clamp(LEAST_WEIGHT, LARGEST_WEIGHT)
    weight_codes = _shift_upward(weight_bits - LEAST_WEIGHT, WEIGHT_SHIFT)
    return torch.cat([*row_codes, weight_codes, _encode_norms(peaks)]).to(torch.uint8)


def compute_scales(codes: Tensor, rows: int, columns: int, first: int, stop: int) -> Tensor:
    """Return the scales of a matrix's elements from `first` to `stop`, given its codes."""
    first_row, skipped = divmod(first, columns)
    row_codes, weight_codes, peak_codes = codes.int().split_with_sizes([rows, columns, columns])
    row_norms = _decode_norms(row_codes[first_row : -(-stop // columns)])
    weights = ((weight_codes << WEIGHT_SHIFT) + LEAST_WEIGHT).view(torch.float32)
    scales = row_norms[:, None] * weights
    torch.minimum(scales, _decode_norms(peak_codes) * PEAK_SHARE, out=scales)
    return scales.view(-1)[skipped : skipped + stop - first]


def _encode_norms(norms: Tensor) -> Tensor:
    return _shift_upward((norms.view(torch.int32) & 0x7FFFFFFF).clamp(max=LARGEST_NORM), NORM_SHIFT)


def _decode_norms(codes: Tensor) -> Tensor:
    return (codes << NORM_SHIFT).view(torch.float32)


def _shift_upward(bits: Tensor, shift: int) -> Tensor:
    """Divide integers by 2^shift, and round up."""
    return (bits + ((1 << shift) - 1)) >> shift
