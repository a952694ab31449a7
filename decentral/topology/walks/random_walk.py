"""Random walks of tokens over a graph: choice of the next node by the node that has the token.

The Markov kernels have a stationary distribution mu, which they approach from every start:

    simple            P_ij = 1 / deg_i                                        mu_i ~ deg_i
    weighted          P_ij = w_ij / s_i, s_i = sum_k w_ik                     mu_i ~ s_i, or any by acceptance
    metropolis        P_ij = min(1, (mu_j / deg_j) / (mu_i / deg_i)) / deg_i  any mu > 0    (Metropolis-Hastings)
    non-backtracking  as simple, but never to the previous node               mu_i ~ deg_i

Two more are repelled by earlier visits; x is the number of visits of each node, up to a factor:

    srrw  K_ij[x] ~ P_ij (x_j / mu_j)^-alpha            (Doshi, Hu and Eun 2023, arXiv:2305.05097)
    hdt   metropolis with mu_i (x_i / mu_i)^-alpha for mu  (Hu, Ma and Eun 2025, arXiv:2505.18300)

P of srrw is the metropolis kernel, and with alpha = 0 both take exactly its paths. Their visits approach mu too, with
less variance (see `walk_analysis`).

`Walk.requires` is what a hop needs besides constants of the node and its neighbors. The counts x travel with the token
(n numbers in each message), or each node stores its own and the token's node requests them: for srrw from all neighbors
before each hop, for hdt only from the proposed one. A path is a function of (seed, token, visit) through
`draw_uniform`, the same in every process and driver.
"""

from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import cached_property
from math import isfinite
from typing import Literal

import numpy as np

from decentral.errors import ConfigError, suggest_name
from decentral.seeding import derive_seed
from decentral.topology.walks import walk_steps
from decentral.topology.walks.walk_steps import Floats, Integers

Requirement = Literal["nothing", "previous node", "neighbors' counts", "proposed node's count"]


@dataclass(frozen=True)
class Kernel:
    """How a walk hops: the `kind` of `walk_steps.hop`, what it requires, and whether it can have any target."""

    kind: int
    requires: Requirement
    any_target: bool
    default_target: Literal["uniform", "degree"]
    """The target if none is given."""


KERNELS: dict[str, Kernel] = {
    "simple": Kernel(walk_steps.MARKOV, "nothing", any_target=False, default_target="degree"),
    "weighted": Kernel(walk_steps.MARKOV, "nothing", any_target=True, default_target="degree"),
    "metropolis": Kernel(walk_steps.MARKOV, "nothing", any_target=True, default_target="uniform"),
    "non-backtracking": Kernel(walk_steps.NON_BACKTRACKING, "previous node", any_target=False, default_target="degree"),
    "srrw": Kernel(walk_steps.SELF_REPELLENT, "neighbors' counts", any_target=True, default_target="uniform"),
    "hdt": Kernel(walk_steps.HISTORY_DRIVEN, "proposed node's count", any_target=True, default_target="uniform"),
}


@dataclass(frozen=True)
class Walk:
    """A random walk, on any graph.

    Args:
        kernel: one of `KERNELS`.
        alpha: strength of the repulsion by visits; srrw and hdt only, 0 or more. 1 is safe, 5 to 10 are usual.
        fake_visits: initial count of a node of mean target, above 0.

    Raises:
        ConfigError: unknown kernel, or a number out of bounds.
    """

    kernel: str
    alpha: float = 0.0
    fake_visits: float = 1.0

    def __post_init__(self) -> None:
        if self.kernel not in KERNELS:
            raise ConfigError(f"unknown kernel {self.kernel!r}{suggest_name(self.kernel, KERNELS)}")
        if not (isfinite(self.alpha) and self.alpha >= 0):
            raise ConfigError(f"alpha is {self.alpha:g}; required: a finite number, 0 or more")
        if self.alpha and not self.has_memory:
            raise ConfigError(
                f"kernel {self.kernel} has no memory of visits, found alpha {self.alpha:g}; omit alpha, or use kernel "
                "srrw or hdt"
            )
        if not (isfinite(self.fake_visits) and self.fake_visits > 0):
            raise ConfigError(f"fake_visits is {self.fake_visits:g}; required: a finite number above 0")

    @property
    def has_memory(self) -> bool:
        """True if the next hop depends on the counts."""
        return KERNELS[self.kernel].kind in (walk_steps.SELF_REPELLENT, walk_steps.HISTORY_DRIVEN)

    @property
    def requires(self) -> Requirement:
        """What a hop needs besides constants of its node."""
        return KERNELS[self.kernel].requires

    @property
    def memoryless(self) -> "Walk":
        """The walk without its memory."""
        return Walk("metropolis", fake_visits=self.fake_visits) if self.has_memory else self


@dataclass(frozen=True, eq=False)
class Neighborhood:
    """A walk, with the constants of one node and its neighbors."""

    walk: Walk
    node: int
    neighbors: Integers  # (k,) ascending, without the node itself
    widths: Floats  # (k,) w_ij: how likely each is proposed, up to a factor
    log_rates: Floats  # (k,) log r_ij; a proposal is accepted with probability min(1, r_ij)
    log_target: Floats  # (k + 1,) log mu of the neighbors and, last, of the node, up to a constant of the graph

    @cached_property
    def members(self) -> Integers:
        """`(k + 1,)` the nodes whose counts `next_node` takes: the neighbors, ascending, then the node itself."""
        return np.append(self.neighbors, self.node)

    @cached_property
    def _indices(self) -> Integers:
        return np.arange(len(self.neighbors))

    def without(self, dead: Collection[int]) -> "Neighborhood":
        """Return the neighborhood without failed neighbors, so that the walk avoids them.

        If the kernel can have any target, a hop to a failed node becomes a stay, and the shares of the other neighbors
        keep their proportions; other kernels choose among the remaining neighbors.
        """
        living = ~np.isin(self.neighbors, list(dead))
        if living.all():
            return self
        if KERNELS[self.walk.kernel].any_target:
            return replace(self, log_rates=np.where(living, self.log_rates, -np.inf))
        return replace(
            self,
            neighbors=self.neighbors[living],
            widths=self.widths[living],
            log_rates=self.log_rates[living],
            log_target=self.log_target[np.append(living, True)],
        )

    def required_counts(self, u: float) -> list[int]:
        """Return the indices in `members` of the counts that the hop of `u` depends on, ascending."""
        k = len(self.neighbors)
        match self.walk.requires:
            case "neighbors' counts":
                return list(range(k + 1))
            case "proposed node's count":
                cell, _ = walk_steps.propose(self.widths, u)
                return [k] if cell == walk_steps.STAY else [cell, k]
            case _:
                return []

    def next_node(
        self, u: float, counts: Floats | None = None, previous: int | None = None, *, logs: bool = False
    ) -> int:
        """Return the token's next node, which may be the same.

        Args:
            u: `draw_uniform(seed, token, visit)` of the next visit.
            counts: `(k + 1,)` x of `members`, up to a factor, this visit included; only `required_counts` are read.
            previous: the token's previous node, for a walk that requires it; None before the first hop.
            logs: `counts` are logarithms, each up to the same constant.

        Raises:
            ValueError: a required count is missing, or not above 0.
        """
        excesses = np.zeros(len(self.neighbors) + 1)
        for index in self.required_counts(u):
            if counts is not None and logs and isfinite(counts[index]):
                excesses[index] = counts[index] - self.log_target[index]
                continue
            if counts is None or not counts[index] > 0:
                found = "none" if counts is None else counts[index]
                raise ValueError(
                    f"kernel {self.walk.kernel} needs a count above 0 of node {self.members[index]}: {found}"
                )
            excesses[index] = walk_steps.excess(counts[index], self.log_target[index])
        at = np.flatnonzero(self.neighbors == previous)
        came_from = int(at[0]) if len(at) else walk_steps.NO_NODE
        kind, alpha, own = KERNELS[self.walk.kernel].kind, self.walk.alpha, len(self.neighbors)
        cell = walk_steps.hop(kind, alpha, self._indices, own, came_from, self.widths, self.log_rates, excesses, u)
        return self.node if cell == walk_steps.STAY else int(self.neighbors[cell])


def derive_path_key(seed: int, token: int) -> np.uint64:
    """Return the key of the random numbers of one token's path."""
    return np.uint64(derive_seed(seed, token, "walk"))


def draw_uniform(seed: int, token: int, visit: int) -> float:
    """Return the number in [0, 1) that determines the node of a token's visit; visit 0 is the start."""
    return float(walk_steps.draw_uniform(derive_path_key(seed, token), visit))


def first_node(seed: int, token: int, nodes: int) -> int:
    """Return the node at which a token starts, its visit 0."""
    return int(draw_uniform(seed, token, 0) * nodes)
