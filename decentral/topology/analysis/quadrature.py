"""Variance of the random walk of n_W for a static, symmetric W: v(gamma) = sum_k u_ik^2 l_k^2 / (1 - gamma l_k^2).

u_ik are the eigenvectors; the mean over the nodes has 1/n in place of u_ik^2. On large graphs the eigenvalue 1 is split
off, which contributes 1 / (n (1 - gamma)) at every node, and the rest is estimated by Lanczos quadrature: from random
vectors for the mean (Ubaru, Chen and Saad 2017), from a node's unit vector for that node.
"""

from collections.abc import Callable

import numpy as np
from scipy.linalg import eigh, eigh_tridiagonal, eigvalsh
from scipy.sparse import csr_array

from decentral.topology.analysis.lanczos import run_lanczos
from decentral.topology.stochastic_matrices import Floats, row_sums

WORST_NODE_NOTE = "worst node: the worst of the 8 nodes that initially average over the fewest others"

Variance = Callable[[float], tuple[float, float | None]]
"""The walk's variance as a function of gamma: the mean over the nodes, and the worst node's."""

MIN_PROBES = 8
"""Least number of random vectors for the estimate."""

PROBED_ENTRIES = 65_536
"""Least number of entries of all random vectors together: on fewer nodes a vector is noisier."""

WORST_CANDIDATES = 8
"""Number of nodes whose own variance is computed: those that average over the fewest others in a few turns."""

MAX_CUBE_MULTIPLICATIONS = 30_000_000
"""Limit of the multiplications for W^3, which finds these nodes over three turns; above it W is used."""

EXACT_NODES = 1000
"""Largest number of nodes for which all eigenvectors are computed, and with them every node's variance."""

LANCZOS_STEPS = 150
"""Steps of Lanczos: at gamma = 0.999 the quadrature is within 1e-4 of its limit."""


def compute_exact_variance(W: csr_array) -> tuple[Variance, str]:
    """Compute the variance from all eigenvalues, and that of single nodes from all eigenvectors up to `EXACT_NODES`."""
    if W.shape[0] > EXACT_NODES:
        return _exact_mean(W)
    values, vectors = eigh(W.toarray(), driver="evd")
    squares, shares = values**2, vectors**2

    def variance(gamma: float) -> tuple[float, float | None]:
        nodes = shares @ _variance_terms(squares, gamma)
        return float(nodes.mean()), float(nodes.max())

    return variance, "n_W from all eigenvalues of W, exactly"


def _exact_mean(W: csr_array) -> tuple[Variance, str]:
    squares, candidates = eigvalsh(W.toarray()) ** 2, _QuadraticForms(W, _find_worst_candidates(W))
    n = len(squares)

    def variance(gamma: float) -> tuple[float, float | None]:
        mean = float(_variance_terms(squares, gamma).mean())
        return mean, max(mean, 1 / (n * (1 - gamma)) + float(candidates(gamma).max()))

    return variance, f"n_W from all eigenvalues of W, exactly; {WORST_NODE_NOTE}"


def estimate_variance(W: csr_array) -> tuple[Variance, str]:
    """Estimate the variance from random vectors of a fixed seed, and from the nodes that are most likely the worst."""
    n = int(W.shape[0])
    probes = max(MIN_PROBES, PROBED_ENTRIES // n)
    forms = _QuadraticForms(W, np.concatenate([_draw_probes(n, probes), _find_worst_candidates(W)], axis=1))

    def variance(gamma: float) -> tuple[float, float | None]:
        found, constant_term = forms(gamma), 1 / (n * (1 - gamma))
        mean = constant_term + float(found[:probes].mean()) / n
        return mean, max(mean, constant_term + float(found[probes:].max()))

    def error(gamma: float) -> str:
        return f"{100 * float(np.std(forms(gamma)[:probes] / n, ddof=1) / probes**0.5) / variance(gamma)[0]:.1g} %"

    return variance, (
        f"n_W by Lanczos quadrature of {LANCZOS_STEPS} steps from {probes} random vectors (standard error {error(0.9)} "
        f"at gamma 0.9, {error(0.999)} at 0.999); {WORST_NODE_NOTE}"
    )


class _QuadraticForms:
    """z^T W^2 (1 - gamma W^2)^-1 z as a function of gamma, for each of the columns z of mean 0 of `(n, p)`."""

    def __init__(self, W: csr_array, columns: Floats) -> None:
        tridiagonal = run_lanczos(W, columns, LANCZOS_STEPS)
        self._lengths = np.einsum("np,np->p", columns, columns)
        self._measures = [
            _quadrature_rule(tridiagonal.diagonal[:, p], tridiagonal.off_diagonal[:, p])
            for p in range(columns.shape[1])
        ]

    def __call__(self, gamma: float) -> Floats:
        return np.asarray(
            self._lengths * [float(weights @ _variance_terms(values**2, gamma)) for values, weights in self._measures]
        )


def _variance_terms(squares: Floats, gamma: float) -> Floats:
    return np.asarray(squares / (1 - gamma * squares))


def _draw_probes(n: int, probes: int) -> Floats:
    signs = np.random.default_rng(0).choice([-1.0, 1.0], size=(n, probes))
    return np.asarray(signs - signs.mean(axis=0))


def _find_worst_candidates(W: csr_array) -> Floats:
    """Return the unit vectors of the candidates less their mean, `(n, WORST_CANDIDATES)`."""
    n, degree = int(W.shape[0]), int(np.diff(W.indptr).max())
    turns = csr_array(W @ W @ W) if W.nnz * degree**2 <= MAX_CUBE_MULTIPLICATIONS else W
    units = np.full((n, WORST_CANDIDATES), -1 / n)
    units[np.argsort(-_concentration(turns), kind="stable")[:WORST_CANDIDATES], np.arange(WORST_CANDIDATES)] += 1
    return units


def _concentration(A: csr_array) -> Floats:
    """Return the sum of squares of each row, `(n,)`."""
    return row_sums(csr_array((A.data**2, A.indices, A.indptr), shape=A.shape))


def _quadrature_rule(diagonal: Floats, off_diagonal: Floats) -> tuple[Floats, Floats]:
    """Return the nodes and weights of the quadrature."""
    values, vectors = eigh_tridiagonal(diagonal, off_diagonal[:-1])
    return values, vectors[0] ** 2
