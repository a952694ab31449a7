"""Top-k for the oracles of combined parts."""

import numpy as np

from tests.algorithms.contract.oracle import Matrix


def keep_largest(rows: Matrix, count: int) -> Matrix:
    return np.where(abs(rows) >= np.sort(abs(rows))[:, -count, None], rows, 0.0)
