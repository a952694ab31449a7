"""Decides which differences among many methods are shown. Every verdict, and every marked cell, asks a `Contest`.

The interval of one pair, in `paired_ratio.py`, excludes "equal" for 1 in 20 pairs of equal methods. A verdict chooses
its pair after the fact, so among many methods it would nearly always find one. A difference therefore counts only if
the methods from which the pair was chosen differ as a group too, by their ranks at each seed. Ranks need no assumption
about the noise, remove what a seed does to all methods alike, and have a place for runs that miss the target.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cache, cached_property, reduce
from math import comb, inf, nan

import numpy as np
from numpy.typing import NDArray

from decentral.experiment.results.paired_ratio import CONFIDENCE, FEWEST_PAIRS, Finding, count_outside

Costs = Mapping[int, float | None]
"""A method's value at each seed; lower is better, and None is worse than any number."""

LEVEL = 1 - CONFIDENCE
"""Probability with which equal methods may seem to differ in the measure that a verdict is about."""
SIDE_LEVEL = 0.01
"""The same for all other questions together, such as the other columns of a table."""


class Contest:
    """The costs of all methods among which a winner is looked for. Methods are named by their index.

    Args:
        margin: factor by which a cost must be lower to count; only for costs that are positive.
    """

    def __init__(self, rows: Sequence[Costs], margin: float = 1.0) -> None:
        seeds = sorted({seed for row in rows for seed in row})
        table = [[inf if (cost := row.get(seed, nan)) is None else cost for seed in seeds] for row in rows]
        self._costs = np.array(table, dtype=float).reshape(len(rows), len(seeds))  # NaN for a seed that did not run
        self._margin = margin
        self._chances: dict[bytes, float] = {}

    def compare(self, method: int, other: int) -> Finding:
        """Return what is shown of a method against another; `faster` stands for any lower cost."""
        if self.beats(method, other):
            return "faster"
        return "slower" if self.beats(other, method) else "no difference shown"

    def beats(self, winner: int, loser: int) -> bool:
        """Return whether one method is shown to cost less than another."""
        costs = self._costs
        if not self._wins_often(costs[winner], costs[loser]):
            return False
        # Methods that are clearly better or worse than both are left out. With one very slow baseline, the group
        # would differ in any case, and any chance lead among the others would count.
        is_apart = self._wins_often(costs, costs[winner]) | self._wins_often(costs[loser], costs)
        is_apart[[winner, loser]] = False
        seeds = ~np.isnan(costs[winner]) & ~np.isnan(costs[loser])
        return self._compute_chance(costs[~is_apart][:, seeds]) <= LEVEL

    def find_leader(self, among: Iterable[int]) -> int | None:
        """Return the one of some methods that beats all the others; None if there is none, or no other."""
        methods = [*among]
        costs = self._costs[methods]
        for place, method in enumerate(methods if len(methods) > 1 else ()):
            if self._wins_often(costs[place], costs).sum() == len(methods) - 1:
                return method if all(self.beats(method, other) for other in methods if other != method) else None
        return None

    @property
    def is_trivial(self) -> bool:
        """Whether there is nothing to compare: all methods have the same costs, as they do on a single node."""
        return len({row.tobytes() for row in self._costs}) < 2

    @cached_property
    def chance(self) -> float:
        """Probability that equal methods differ as much as these do, at the seeds of the one that has the most."""
        has_run = ~np.isnan(self._costs)
        return self._compute_chance(self._costs[:, has_run[has_run.sum(axis=1).argmax()]]) if has_run.any() else 1.0

    def _wins_often(self, costs: NDArray[np.float64], others: NDArray[np.float64]) -> NDArray[np.bool_]:
        """Return whether the interval of each pair of rows `(..., seeds)` shows the first to cost less."""
        wins = (costs * self._margin < others).sum(axis=-1)
        pairs = (~np.isnan(costs) & ~np.isnan(others)).sum(axis=-1)
        is_enough: NDArray[np.bool_] = wins >= _list_required_wins(costs.shape[-1])[pairs]
        return is_enough

    def _compute_chance(self, costs: NDArray[np.float64]) -> float:
        """Return the probability that equal methods differ as much as the complete rows of `(methods, seeds)`."""
        key = costs.tobytes()
        if key not in self._chances:
            # Equal rows are one method that ran twice, such as the same baseline in each cell of a sweep.
            rows = {tuple(row) for row in costs[~np.isnan(costs).any(axis=1)].tolist()}
            self._chances[key] = _compute_chance_of_ranks(np.array(sorted(rows)))
        return self._chances[key]


def select_differing(chances: Mapping[int, float]) -> set[int]:
    """Return which of many contests show a difference, given the `chance` of each (Benjamini and Hochberg 1995)."""
    ordered = enumerate(sorted(chances.values()), start=1)
    highest = max((chance for place, chance in ordered if chance * len(chances) <= LEVEL * place), default=-1.0)
    return {contest for contest, chance in chances.items() if chance <= highest}


def _compute_chance_of_ranks(costs: NDArray[np.float64]) -> float:
    """Return the probability that equal methods have rank sums as uneven as those of `(methods, seeds)`."""
    from scipy.special import chdtrc  # slow to import

    if len(costs) < 2 or costs.shape[1] < FEWEST_PAIRS:
        return 1.0
    methods = len(costs)
    if methods == 2:
        wins = max((costs[0] < costs[1]).sum(), (costs[1] < costs[0]).sum())
        return _compute_chance_of_wins(int(wins), costs.shape[1])
    # Twice the rank from 0, so that the mean rank of equal costs is whole too.
    ranks = np.array([_rank_twice(at_seed) for at_seed in costs.T]).T
    sums = ranks.sum(axis=1)
    # Friedman's test finds many methods that differ, but misses one that stands out among dozens. The exact
    # distribution of one method's sum finds that one. Each test gets half of the level.
    variance = ranks.var(axis=0).sum()
    of_all = chdtrc(methods - 1, (methods - 1) * sums.var() / variance)
    of_sum = reduce(np.convolve, (np.bincount(at_seed) / methods for at_seed in ranks.T))
    of_one = 2 * methods * min(of_sum[: sums.min() + 1].sum(), of_sum[sums.max() :].sum())
    return float(min(1.0, 2 * of_all, 2 * of_one))


def _rank_twice(costs: NDArray[np.float64]) -> NDArray[np.intp]:
    ordered = np.sort(costs)
    return ordered.searchsorted(costs, "left") + ordered.searchsorted(costs, "right") - 1


def _compute_chance_of_wins(wins: int, pairs: int) -> float:
    """Return the probability that one of two equal methods wins at least so many pairs."""
    return min(1.0, 2 * sum(comb(pairs, count) for count in range(wins, pairs + 1)) / (1 << pairs))


@cache
def _list_required_wins(most_pairs: int) -> NDArray[np.intp]:
    """Return for each number of pairs how many of them a method must win for its interval to show it."""
    return np.array([pairs + 1 - count_outside(pairs) for pairs in range(most_pairs + 1)])
