"""Self-regulation of the number of tokens: they fork if too few seem to exist, and drop out if too many do.

No node knows how many tokens there are. Node i records when each token was last there, L_l, and how long tokens took to
return, R. At a visit of token k at time t it estimates half of their number,

    theta = 1/2 + sum_{l /= k} P(R > t - L_l),

to which each existing token adds 1/2 on average, and a lost one less and less. With Z tokens at the start, and
probability 1 / Z at each visit, the token

    forks  if theta < epsilon                (DECAFORK)
    drops  if theta > epsilon_2              (DECAFORK+)

P is the share of the node's own return times, to which the distribution of mean 1 / mu_i is added as one more: Kac's
mean, as if returns had no memory. At the start a node assumes that it has just seen all tokens. Nothing is decided
until ten mean return times have passed, since too many of the first returns are short ones.

Reference: Egger, Bitar, Ayache, Wachter-Zeh and El Rouayheb 2024 (arXiv:2407.11762).
"""

from bisect import bisect_right, insort
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from math import isfinite
from typing import Literal

import numpy as np

from decentral.errors import ConfigError
from decentral.seeding import derive_seed
from decentral.topology.walks import walk_steps
from decentral.topology.walks.markov_chain import Chain
from decentral.topology.walks.random_walk import derive_path_key, first_node
from decentral.topology.walks.walk_steps import NO_NODE, Floats, Integers

MAX_RETURNS = 4096
"""Largest number of return times that a node records."""
FORGET_AFTER = 20
"""Number of mean return times after which an absent token is forgotten."""
WARM_UP = 10
"""Number of a node's mean return times before it makes decisions."""
MAX_TOKENS = 10_000
"""Largest number of tokens at once; more of them mean that the thresholds are unsuitable."""

Decision = Literal["goes on", "forks", "drops"]


@dataclass(frozen=True)
class PopulationControl:
    """Thresholds at which tokens fork and drop.

    Args:
        fork_below: epsilon; about half of the smallest number of tokens that should exist.
        drop_above: epsilon_2, above epsilon; None: no token drops.
        tokens: Z, the number at the start.
        visits: number of visits that a decision stands for; 1 if there is a decision at each.

    Raises:
        ConfigError: a number out of bounds.
    """

    fork_below: float
    drop_above: float | None
    tokens: int
    visits: int = 1

    def __post_init__(self) -> None:
        if not (isfinite(self.fork_below) and self.fork_below > 0):
            raise ConfigError(f"tokens fork below {self.fork_below:g}; required: a finite number above 0")
        if self.fork_below >= self.tokens / 2:
            raise ConfigError(
                f"tokens fork below {self.fork_below:g}, which is at least half of the {self.tokens} initial tokens, "
                f"so they would fork from the start on; required: less than {self.tokens / 2:g}, or more tokens"
            )
        if self.drop_above is not None and not (isfinite(self.drop_above) and self.drop_above > self.fork_below):
            raise ConfigError(
                f"tokens fork below {self.fork_below:g} and drop above {self.drop_above:g}; required: a finite number "
                "above the first one"
            )

    @property
    def probability(self) -> float:
        """Probability that a token forks or drops if the estimate suggests it."""
        return 1 - (1 - 1 / self.tokens) ** self.visits

    def decide(self, sightings: "Sightings", token: int, time: int, share: float, u: float) -> Decision:
        """Decide what happens to a token whose visit the node has just recorded.

        Args:
            sightings: the node's.
            token, time: of the visit.
            share: mu_i, the node's share of all visits.
            u: in [0, 1).
        """
        if u >= self.probability or time * share < WARM_UP:
            return "goes on"
        estimate = sightings.estimate(token, time, share)
        if estimate < self.fork_below:
            return "forks"
        return "drops" if self.drop_above is not None and estimate > self.drop_above else "goes on"


@dataclass(slots=True)
class Sightings:
    """One node's record of the tokens."""

    last: dict[int, int]  # time of each token's last visit
    returns: list[int] = field(default_factory=list)  # return times, ascending, in visits of a token

    def record_visit(self, token: int, time: int) -> None:
        """Record a token's visit; a repeated call for the same time has no effect."""
        if time == self.last.get(token):
            return
        if token in self.last and len(self.returns) < MAX_RETURNS:
            insort(self.returns, time - self.last[token])
        self.last[token] = time

    def estimate(self, token: int, time: int, share: float) -> float:
        """Return theta at a token's visit; `share` is mu_i, the node's share of all visits."""
        theta, lost = 0.5, []
        for other, seen in self.last.items():
            if other == token:
                continue
            age = max(time - seen, 0)
            if age * share > FORGET_AFTER:
                lost.append(other)
            longer = len(self.returns) - bisect_right(self.returns, age)
            theta += (longer + (1 - share) ** age) / (len(self.returns) + 1)
        for other in lost:
            del self.last[other]
        return theta


def derive_decision_key(seed: int, token: int) -> np.uint64:
    """Return the key of the random numbers that decide whether one token forks or drops."""
    return np.uint64(derive_seed(seed, token, "fate"))


@dataclass(slots=True)
class _LivingToken:
    number: int
    node: int
    previous: int
    counts: Floats | None  # (n,) for a walk with memory

    def fork(self, number: int) -> "_LivingToken":
        return _LivingToken(number, self.node, self.previous, None if self.counts is None else self.counts.copy())


class Population:
    """Tokens that walk over a graph together, each with one visit per step.

    Args:
        chain: their walk.
        seed: of their random numbers.
        tokens: number at the start.
        regulation: None: tokens neither fork nor drop.
        loss: probability that a hop loses its token.
    """

    def __init__(
        self, chain: Chain, seed: int, tokens: int, regulation: PopulationControl | None = None, loss: float = 0.0
    ) -> None:
        self.chain, self.regulation, self.loss = chain, regulation, loss
        self._neighborhood = cache(chain.neighborhood)
        self._walk_key = cache(partial(derive_path_key, seed))
        self._decision_key = cache(partial(derive_decision_key, seed))
        self._sightings = [Sightings(dict.fromkeys(range(tokens), 0)) for _ in range(chain.n)]
        self._created, self._time = tokens, 0
        self.living: list[_LivingToken] = []
        for k in range(tokens):
            counts = chain.initial_counts() if chain.walk.has_memory else None
            self.living.append(_LivingToken(k, first_node(seed, k, chain.n), NO_NODE, counts))

    def run(self, steps: int, removals: Mapping[int, int]) -> Integers:
        """Simulate some steps and return the number of tokens after each, `(steps,)`.

        Args:
            removals: number of tokens to remove before each step named.

        Raises:
            ConfigError: there are more than `MAX_TOKENS` tokens.
        """
        population = np.zeros(steps, dtype=np.int64)
        for step in range(steps):
            del self.living[: removals.get(step, 0)]
            walking, self.living = self.living, []
            for token in walking:
                self._visit(token)
            self.living.sort(key=lambda token: token.number)
            self._time += 1
            population[step] = len(self.living)
            if len(self.living) > MAX_TOKENS:
                raise ConfigError(f"more than {MAX_TOKENS} tokens after {step} steps; fork below a lower estimate")
        return population

    def _visit(self, token: _LivingToken) -> None:
        time, number = self._time, token.number
        if time > 0:
            neighborhood = self._neighborhood(token.node)
            counts = None if token.counts is None else token.counts[neighborhood.members]
            u = float(walk_steps.draw_uniform(self._walk_key(number), time))
            token.previous, token.node = token.node, neighborhood.next_node(u, counts, token.previous)
        if token.counts is not None:
            token.counts[token.node] += 1
        u = float(walk_steps.draw_uniform(self._decision_key(number), time))
        if u >= 1 - self.loss:
            return
        sightings, share = self._sightings[token.node], float(self.chain.target[token.node])
        sightings.record_visit(number, time)
        decision = self.regulation.decide(sightings, number, time, share, u) if self.regulation else "goes on"
        if decision == "forks":
            self.living.append(token.fork(self._created))
            sightings.last[self._created] = time
            self._created += 1
        if decision != "drops":
            self.living.append(token)


def count_recovery_steps(population: Integers, since: int, least: int) -> int | None:
    """Return the steps from `since` until `least` tokens exist again; None if they never do."""
    recovered = np.flatnonzero(population[since:] >= least)
    return int(recovered[0]) if len(recovered) else None
