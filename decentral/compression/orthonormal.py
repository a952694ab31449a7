"""Makes the factors of a power iteration orthonormal, for PowerSGD, PowerGossip and the trees below 1 bit.

The result is that of Gram-Schmidt, computed as A L^-T from the Cholesky factor L of A^T A. Householder's QR would put
rounding errors into rows of zeros, complete dependent columns differently on each processor, and on a GPU take launches
for each matrix of a batch.
"""

import torch
from torch import Tensor

from decentral.primitives.placement import find_widest_dtype

NEGLIGIBLE = 1e-4
"""Share of a column's norm below which its part orthogonal to earlier columns counts as rounding error."""
_SHIFT = 1e-12
"""The share by which products of two columns are shrunk. So L exists, and is continuous in dependent columns too."""
_LEAST_SQUARES = 1e-280
_LEAST_NORM = 1e-130


def orthonormalize(factors: Tensor, spare: Tensor | None = None) -> Tensor:
    """Return `factors: (..., length, r)` with orthonormal columns. The host does not wait for a GPU.

    Columns that depend on earlier ones shrink towards zero, and rows of zeros stay zero.

    Args:
        spare: columns that replace the dependent ones as they are; a second call makes them orthonormal too.
    """
    device = factors.device if find_widest_dtype(factors.device) == torch.float64 else "cpu"
    columns = factors.to(device, torch.float64)
    products = (columns.mT @ columns).div_(1 + _SHIFT)
    squares = products.diagonal(dim1=-2, dim2=-1).mul_(1 + _SHIFT).add_(_LEAST_SQUARES)
    upper: Tensor = torch.linalg.cholesky_ex(products, upper=True).L
    result: Tensor = torch.linalg.solve_triangular(upper, columns, upper=True, left=False).to(factors)
    if spare is None:
        return result
    is_independent = upper.diagonal(dim1=-2, dim2=-1) > NEGLIGIBLE * squares.sqrt() + _LEAST_NORM
    return torch.where(is_independent.unsqueeze(-2).to(factors.device), result, spare)
