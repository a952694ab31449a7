"""Effective number of neighbors n_W(gamma) of Vogels, Hendrikx and Jaggi 2022 (arXiv:2206.03093), section 3.

It is defined for doubly stochastic matrices, by a random walk on the nodes with decay gamma in [0, 1):

    y^{t+1} = W (sqrt(gamma) y^t + xi^t),   xi^t ~ N(0, I_n)
    n_W(gamma) = 1 / (1 - gamma) / lim_t (1/n) sum_i Var[y_i^t]

An isolated node has n_W = 1; exact averaging in each turn gives n_W = n. gamma -> 0 gives n / ||W||_F^2, the immediate
neighborhood; gamma -> 1 gives n on every connected graph. `worst` has the variance of the worst node in place of the
mean over nodes. The variance is computed by case:

    static, symmetric, n <= 2000     (1/n) sum_k l_k^2 / (1 - gamma l_k^2), all eigenvalues (quadrature.py)
    static, symmetric, larger        the same sum by Lanczos quadrature from random vectors (quadrature.py)
    directed or periodic, n <= 256   C = gamma W C W^T + W W^T, lifted over a period (covariance.py)
    random, n <= 256                 the same with the mean over sampled turns (covariance.py)
    other                            random vectors propagated through the turns (random_probes.py)
"""

from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from decentral.errors import ConfigError
from decentral.topology.analysis import covariance, quadrature, random_probes
from decentral.topology.analysis.contraction import collect_matrices
from decentral.topology.analysis.spectrum import EXACT_NODES
from decentral.topology.mixing import MixingMatrix
from decentral.topology.topology import Topology

MAX_COVARIANCE_NODES = 256
"""Largest number of nodes for which `(n, n)` covariance matrices are computed."""


class NeighborCount(NamedTuple):
    """n_W at one gamma; an estimate for random or sampled turns."""

    mean: float
    worst: float | None  # None: unknown for single nodes


@dataclass(frozen=True)
class EffectiveNeighbors:
    """n_W of a topology as a function of gamma.

    Args:
        variance: the walk's variance at a gamma: the mean over the nodes, and the worst node's if known.
        method: how n_W is computed, and what is estimated, for the user.
        largest_gamma: the largest gamma at which the result is reliable.
    """

    variance: quadrature.Variance
    method: str
    largest_gamma: float = inf

    def at(self, gamma: float) -> NeighborCount | None:
        """Return n_W(gamma), or None above `largest_gamma`.

        Raises:
            ConfigError: gamma is not in [0, 1).
        """
        check_gamma(gamma)
        if gamma > self.largest_gamma:
            return None
        mean, worst = self.variance(gamma)
        return NeighborCount(1 / (1 - gamma) / mean, None if worst is None else 1 / (1 - gamma) / worst)


def compute_effective_neighbors(topology: Topology, turns: list[MixingMatrix] | None = None) -> EffectiveNeighbors:
    """Compute n_W of a topology; `turns` are the matrices of `collect_matrices`, if the caller has them.

    Raises:
        ConfigError: the mixing matrices are not doubly stochastic.
    """
    schedule, turns = topology.schedule, turns or collect_matrices(topology.schedule)
    if schedule.kind == "column-stochastic":
        raise ConfigError(
            "n_W is defined for doubly stochastic matrices, found column-stochastic ones, which weight nodes unequally"
        )
    if schedule.period == 1 and schedule.kind == "symmetric":
        compute = quadrature.compute_exact_variance if topology.nodes <= EXACT_NODES else quadrature.estimate_variance
        return EffectiveNeighbors(*compute(turns[0].sparse))
    matrices = [turn.sparse for turn in turns]
    if topology.nodes > MAX_COVARIANCE_NODES:
        return EffectiveNeighbors(*random_probes.estimate_variance(matrices, drawn=schedule.period is None))
    if schedule.period is None:
        return EffectiveNeighbors(*covariance.estimate_drawn_variance(matrices))
    return EffectiveNeighbors(*covariance.compute_periodic_variance(matrices))


def check_gamma(gamma: float) -> None:
    """Raise ConfigError unless gamma is in [0, 1)."""
    if not 0 <= gamma < 1:
        raise ConfigError(
            f"gamma={gamma:g}; required: 0 or more and below 1, the fraction of its past that the walk keeps per turn"
        )
