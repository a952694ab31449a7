"""Kinds of mixing matrices. All are column-stochastic: their columns sum to 1; and nonnegative, but for one schedule.

This preserves the sum of all nodes, which push-sum requires. If the rows sum to 1 too, the matrix is doubly stochastic
and consensus on the mean is a fixed point, which plain gossip requires. Real spectra require a symmetric matrix.
"""

from typing import Literal, get_args

import numpy as np
from numpy.typing import NDArray
from scipy.sparse import csr_array

from decentral.errors import ConfigError

TOLERANCE = 1e-12
"""Largest difference between a sum and 1, and between w_ij and w_ji."""

Floats = NDArray[np.float64]
Integers = NDArray[np.int64]


MatrixKind = Literal["column-stochastic", "doubly-stochastic", "symmetric"]
"""Kind of a mixing matrix; each kind has the properties of those before it too."""

MATRIX_KINDS: tuple[MatrixKind, ...] = get_args(MatrixKind)


def classify_matrix(W: csr_array, allows_negative_own: bool = False) -> MatrixKind:
    """Return the kind of an `(n, n)` matrix, to within `TOLERANCE`.

    Args:
        allows_negative_own: accept negative weights on the diagonal.

    Raises:
        ConfigError: an entry is negative or not finite, or a column does not sum to 1; the message names it.
    """
    entries = W.tocoo()
    may_be_negative = allows_negative_own & (entries.row == entries.col)
    is_valid = np.isfinite(entries.data) & ((entries.data >= 0) | may_be_negative)
    if not is_valid.all():
        at = is_valid.argmin()
        raise ConfigError(
            f"edge {entries.col[at]}-{entries.row[at]} has mixing weight {entries.data[at]:.6g}; "
            "required: finite and not negative"
        )
    transposed = W.T.tocsr()
    columns = row_sums(transposed)
    if (is_wrong := np.abs(columns - 1) > TOLERANCE).any():
        at = is_wrong.argmax()
        raise ConfigError(
            f"column {at} of the mixing matrix sums to {columns[at]:.15g}; required: 1 within {TOLERANCE:g}; "
            "without a weight on its self-loop a node keeps exactly what remains"
        )
    if (np.abs(row_sums(W) - 1) > TOLERANCE).any():
        return "column-stochastic"
    # scipy's subtraction is slow for the small matrix that a drawn schedule has in every turn.
    has_same_entries = np.array_equal(W.indptr, transposed.indptr) and np.array_equal(W.indices, transposed.indices)
    differences = W.data - transposed.data if has_same_entries and W.has_canonical_format else (W - transposed).data
    return "doubly-stochastic" if (np.abs(differences) > TOLERANCE).any() else "symmetric"


def row_sums(W: csr_array) -> Floats:
    """Return the sum of each row, `(n,)`, added pairwise: in order, 100,000 weights err by more than `TOLERANCE`."""
    sums = np.zeros(W.shape[0])
    filled = np.flatnonzero(np.diff(W.indptr))
    if len(filled):
        sums[filled] = np.add.reduceat(W.data, W.indptr[filled])
    return sums
