"""SA-SRRW: stochastic approximation along a self-repellent random walk, whose visits have less variance.

With X_n the node of visit n = 1, 2, ..., K[x] the self-repellent kernel (`topology/walks/random_walk.py`), e_i the i-th
unit vector, g_i node i's minibatch gradient at theta and eta the learning rate:

    X_n     ~  K[x](X_(n-1), .)
    x+      =  x + gamma_n (e_{X_n} - x),             gamma_n = (n + 1)^-a;  x = mu before the first visit
    theta+  =  theta - eta beta_n g_{X_n}(theta),     beta_n  = (n + 1)^-b

`- g` represents a step of the optimizer that `step_by` selects. There are three cases: (i) a < b, where the variance of
theta falls as 1 / alpha^2 asymptotically; (ii) a = b, where it falls as 1 / alpha; (iii) a > b, where alpha gains
nothing. With a = 1, x is the frequency of visits, including the N initial `fake_visits` of all nodes:
gamma_n = 1 / (n + N). alpha = 0 is random-walk SGD with kernel `metropolis`, bit for bit.

If nodes keep their own counts, a visit cannot scale down the counts of all other nodes. Since the kernel needs x only
up to a factor, visit n raises the count of its node instead, by gamma_n / prod_{m <= n} (1 - gamma_m), and counts are
kept as logarithms. They give the same visit frequencies x, up to rounding.

Reference: Hu, Doshi and Eun 2024 (arXiv:2401.09665); Doshi, Hu and Eun 2023 (arXiv:2305.05097).
"""

from dataclasses import dataclass
from functools import cache
from math import log
from typing import Annotated, Literal

import numpy as np
from pydantic import Field
from torch import Tensor

from decentral.algorithms.tokens.random_walk_sgd import RandomWalkSGD
from decentral.topology.walks.walk_steps import Floats

BLOCK = 2**14
"""Number of visits whose products are computed at once."""


@dataclass(frozen=True, kw_only=True)
class SASRRW(RandomWalkSGD):
    """SA-SRRW (Hu, Doshi and Eun 2024): random-walk SGD along a walk that is repelled by its past visits."""

    kernel: Literal["srrw", "hdt"] = "srrw"
    """Transition kernel of the self-repellent random walk."""
    alpha: Annotated[float, Field(ge=0)] = 5.0
    """Strength of the repulsion by past visits: 1 is safe, 5 to 10 are usual, and 0 gives the kernel `metropolis`."""
    decay: Annotated[float, Field(ge=0, le=1)] = 0.0
    """b: visit t = 0, 1, ... uses the learning rate times (t + 2)^-b. The paper's 0.9 needs a far larger learning
    rate."""
    gamma_decay: Annotated[float, Field(gt=0, le=1)] = 0.8
    """a: visit t enters the counts with the weight (t + 2)^-a; with 1, all visits count equally. `alpha` helps most if
    this option is smaller than `decay`."""

    def initial_counts(self) -> Tensor | None:
        counts = super().initial_counts()
        return counts if counts is None or self.gamma_decay == 1 else counts.div_(counts.sum())

    def count_visit(self, counts: Tensor, visit: int, node: int) -> None:
        if self.gamma_decay == 1:
            super().count_visit(counts, visit, node)
            return
        gamma = (visit + 2) ** -self.gamma_decay
        counts.mul_(1 - gamma)[node] += gamma

    @property
    def log_tallies(self) -> bool:
        return self.gamma_decay < 1

    def update_tally(self, tally: float, visit: int) -> float:
        if not self.log_tallies:
            return super().update_tally(tally, visit)
        shrunk = _log_shrinkage(self.gamma_decay, visit // BLOCK)[visit % BLOCK]
        return float(np.logaddexp(tally, -self.gamma_decay * log(visit + 2) - shrunk))


@cache
def _log_shrinkage(a: float, block: int) -> Floats:
    """Return `(BLOCK,)` log prod_{m <= n} (1 - (m + 2)^-a), for each n of a block."""
    before = _log_shrinkage(a, block - 1)[-1] if block else 0.0
    visits = np.arange(block * BLOCK, (block + 1) * BLOCK)
    return np.asarray(np.cumsum(np.append(before, np.log1p(-((visits + 2.0) ** -a))))[1:])
