"""Lanczos iteration on a symmetric mixing matrix without its constant eigenvector: eigenvalues and quadratic forms.

From a start z of mean 0 it computes a tridiagonal T with z^T f(W) z ~ |z|^2 e_1^T f(T) e_1, exact for polynomials of
degree 2 m - 1 after m steps (Golub and Meurant 2010, Matrices, moments and quadrature, chapter 6). There is no
reorthogonalization: copies of converged eigenvalues do not affect the results (Cullum and Willoughby 1985).
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from scipy.linalg import eigh_tridiagonal
from scipy.sparse import csr_array
from scipy.sparse.linalg import LinearOperator

from decentral.topology.stochastic_matrices import Floats

NEGLIGIBLE = 1e-12
"""A remainder below this is rounding error: the iteration has found all that its start vector reaches."""

CHECK_EVERY = 200
"""Steps between two checks for convergence."""

SECOND_TOLERANCE, LAST_TOLERANCE = 1e-8, 1e-5
"""Required accuracy of the second and of the last eigenvalue."""

MAX_STEPS = 2000


class Tridiagonal(NamedTuple):
    """Tridiagonal matrices of p simultaneous iterations after m steps."""

    diagonal: Floats  # (m, p)
    off_diagonal: Floats  # (m, p): row k couples steps k and k + 1; the last row is the remainder's norm


class ExtremeEigenvalues(NamedTuple):
    second: float
    second_converged: bool  # False: `second` is a lower bound
    last: float


def run_lanczos(
    W: csr_array | LinearOperator,
    starts: Floats,
    steps: int,
    has_converged: Callable[[Tridiagonal], bool] | None = None,
) -> Tridiagonal:
    """Run Lanczos from the columns of `starts` `(n, p)`, which have mean 0 and are not all zero.

    Args:
        W: symmetric; maps vectors of mean 0 to vectors of mean 0.
        steps: largest number of steps.
        has_converged: stopping criterion, evaluated every `CHECK_EVERY` steps.
    """
    scales = np.linalg.norm(starts, axis=0)
    current, previous = starts / np.where(scales > 0, scales, 1), np.zeros_like(starts)
    diagonal, off = np.zeros((steps, starts.shape[1])), np.zeros((steps, starts.shape[1]))
    for step in range(steps):
        following = W @ current
        following -= following.mean(axis=0)  # rounding would bring the constant eigenvector back
        diagonal[step] = np.einsum("np,np->p", current, following)
        following -= diagonal[step] * current
        following -= (off[step - 1] if step else 0) * previous
        off[step] = np.linalg.norm(following, axis=0)
        off[step, off[step] < NEGLIGIBLE] = 0
        inverse = np.divide(1, off[step], out=np.zeros_like(off[step]), where=off[step] > 0)
        previous, current = current, following * inverse
        so_far = Tridiagonal(diagonal[: step + 1], off[: step + 1])
        is_checked = (step + 1) % CHECK_EVERY == 0
        if not off[step].any() or (is_checked and has_converged is not None and has_converged(so_far)):
            return so_far
    return Tridiagonal(diagonal, off)


def extreme_eigenvalues(W: csr_array | LinearOperator, start: Floats, steps: int = MAX_STEPS) -> ExtremeEigenvalues:
    """Compute the second and the last eigenvalue of a symmetric mixing matrix from a start vector `(n,)`."""
    tridiagonal = run_lanczos(W, (start - start.mean())[:, None], steps, _both_converged)
    (last, _), (second, residual) = _extreme_ritz_values(tridiagonal)
    return ExtremeEigenvalues(second, residual <= SECOND_TOLERANCE, last)


def _both_converged(tridiagonal: Tridiagonal) -> bool:
    (_, last_residual), (_, second_residual) = _extreme_ritz_values(tridiagonal)
    return last_residual <= LAST_TOLERANCE and second_residual <= SECOND_TOLERANCE


def _extreme_ritz_values(tridiagonal: Tridiagonal) -> list[tuple[float, float]]:
    """Return the smallest and the largest Ritz value, each with the norm of its residual."""
    diagonal, off_diagonal = tridiagonal.diagonal[:, 0], tridiagonal.off_diagonal[:, 0]
    ends = []
    for index in (0, len(diagonal) - 1):
        value, vector = eigh_tridiagonal(diagonal, off_diagonal[:-1], select="i", select_range=(index, index))
        ends.append((float(value[0]), float(off_diagonal[-1] * abs(vector[-1, 0]))))
    return ends
