"""Scaled mixing matrices W_s = (1 - s) I + s W: the same edges with smaller or larger weights.

Lazy is s = 1/2, which makes every eigenvalue nonnegative. Optimal is s* = 2 / ((1 - l_2) + (1 - l_n)), which makes l_2
and -l_n equal and thereby minimizes max(|l_2|, |l_n|); if s* would leave a node a negative weight of its own, the
largest s that does not is taken.
"""

import numpy as np
from scipy.sparse.csgraph import connected_components

from decentral.errors import ConfigError
from decentral.topology.analysis.spectrum import spectrum
from decentral.topology.mixing import MixingMatrix
from decentral.topology.stochastic_matrices import Floats


def scale_matrix(matrix: MixingMatrix, scaling: str | float) -> MixingMatrix:
    """Return W_s.

    Args:
        scaling: none, lazy, optimal, or s itself.

    Raises:
        ConfigError: optimal for a matrix that is not symmetric or not connected, or an s that makes weights negative.
    """
    if scaling == "none":
        return matrix
    own = matrix.sparse.diagonal()
    if scaling == "optimal":
        factor = min(_optimal_factor(matrix), _largest_factor(own))
    elif scaling == "lazy":
        factor = 0.5
    else:
        factor = float(scaling)
        _check_factor(factor, own)
    entries = (matrix.sparse * factor).tocsr()
    entries.setdiag(np.maximum(1 - factor * (1 - own), 0.0))  # at the largest s rounding may go below 0
    return MixingMatrix(entries)


def _optimal_factor(matrix: MixingMatrix) -> float:
    if matrix.kind != "symmetric":
        raise ConfigError(
            f"scaling: optimal comes from the real spectrum of symmetric weights, found {matrix.kind} ones; use lazy "
            "or a number"
        )
    if connected_components(matrix.sparse, directed=False, return_labels=False) > 1:
        raise ConfigError(
            "scaling: optimal needs all nodes connected in each turn, found a turn where they are not; use lazy or a "
            "number"
        )
    found = spectrum(matrix)
    return 2 / ((1 - found.second) + (1 - found.last))


def _largest_factor(own: Floats) -> float:
    """Return the largest s that leaves no node a negative weight of its own."""
    return float(1 / (1 - own.min())) if own.min() < 1 else np.inf


def _check_factor(factor: float, own: Floats) -> None:
    if factor > _largest_factor(own) * (1 + 1e-12):
        node = int(own.argmin())
        raise ConfigError(
            f"scaling: {factor:g} leaves node {node} the self-weight {1 - factor * (1 - own[node]):.6g}; at most "
            f"{_largest_factor(own):.6g} is allowed here"
        )
