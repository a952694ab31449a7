"""Effect of self-repulsion on SGD along a walk: the error of SA-SRRW on scalar functions, measured and in theory.

Node i has f_i(x) = (x - b_i)^2 / 2, where b_i takes two values according to the sign of the walk's slowest eigenvector:
a walk stays longest on one side of this cut. Visit t steps with beta_t = (t + 2)^-b and counts for the share
gamma_t = (t + 2)^-a of all visits. For a < b, theory gives

    E (x_t - x*)^2 / beta_t  ->  U / 2,    U = sum_{k >= 2} <b, u_k>^2 / (alpha (1 + l_k) + 1)^2 (1 + l_k) / (1 - l_k)

with l_k and u_k of `walk_analysis`, and U itself in place of U / 2 if b = 1: the error falls as 1 / alpha^2.

Reference: Hu, Doshi and Eun 2024 (arXiv:2401.09665), case (i).
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from decentral.topology.analysis.walk_analysis import MemorylessChain
from decentral.topology.walks import walk_steps
from decentral.topology.walks.markov_chain import Chain
from decentral.topology.walks.random_walk import derive_path_key
from decentral.topology.walks.walk_steps import Floats, Integers


@dataclass(frozen=True, eq=False)
class Convergence:
    """Errors of tokens of one walk, each alone on the graph."""

    alpha: float  # strength of the repulsion
    visits: Integers  # (C,) numbers of visits after which the errors were measured
    errors: Floats  # (R, C) (x - x*)^2 of each token
    limit: Floats | None  # (C,) asymptotic mean error in theory; None unless a < b

    @property
    def mean_error(self) -> Floats:
        """Mean over the tokens, `(C,)`."""
        return np.asarray(self.errors.mean(axis=0))

    @property
    def error_margin(self) -> Floats:
        """Twice the standard error of the mean, `(C,)`."""
        return np.asarray(2 * self.errors.std(axis=0, ddof=1) / len(self.errors) ** 0.5)


def simulate_convergence(chain: Chain, a: float, b: float, marks: Sequence[int], tokens: int, seed: int) -> Convergence:
    """Simulate tokens 0..tokens-1, 2 or more, of a walk with the kernel srrw.

    Args:
        a: exponent of the visits' weights, below 1.
        b: exponent of the step sizes, at most 1.
        marks: ascending numbers of visits, from 1, after which to measure the errors.
        seed: of the tokens' paths.
    """
    at, pulls = np.array(marks, dtype=np.int64), compute_local_optima(chain)
    errors = np.zeros((tokens, len(at)))
    arcs = (chain.starts, chain.neighbors, chain.widths, chain.log_rates)
    for token in range(tokens):
        walk_steps.simulate_sa_srrw(
            chain.walk.alpha, a, b, *arcs, chain.log_target, pulls, derive_path_key(seed, token), at, errors[token]
        )
    limit = np.asarray((at + 1.0) ** -b * compute_error_limit(chain, pulls, b), dtype=np.float64) if a < b else None
    return Convergence(chain.walk.alpha, at, errors, limit)


def compute_local_optima(chain: Chain) -> Floats:
    """Return b_i `(n,)`: two values 2 apart, by the sign of the slowest eigenvector, with mean 0 under the target."""
    _, vectors = np.linalg.eigh(MemorylessChain.from_chain(chain).symmetric.toarray())
    sides = np.where(vectors[:, -2] > 0, 1.0, -1.0)
    return np.asarray(sides - chain.target @ sides)


def compute_error_limit(chain: Chain, pulls: Floats, b: float) -> float:
    """Return the limit of E (x_t - x*)^2 / beta_t for a < b."""
    values, vectors = np.linalg.eigh(MemorylessChain.from_chain(chain).symmetric.toarray())
    values, vectors = values[:-1], np.sqrt(chain.target)[:, None] * vectors[:, :-1]
    loads = (pulls @ vectors) ** 2 / (chain.walk.alpha * (1 + values) + 1) ** 2
    U = float((loads * (1 + values) / (1 - values)).sum())
    return U if b == 1 else U / 2
