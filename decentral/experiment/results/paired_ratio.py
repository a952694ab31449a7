"""Statistics of a speed-up: the median ratio of two methods' costs, with a confidence interval.

A pair is one run of each method at the same seed. A run has "arrived" if it reached the target. Its cost is a number
for which less is better, usually its seconds to the target; see `read_costs` in `speedups.py`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import comb, inf, isfinite
from statistics import median, median_low
from typing import Literal

CONFIDENCE = 0.95
"""Minimum probability that an interval contains the true median."""

MARGIN = 1.02
"""Factor by which an interval must miss 1 to show a difference; smaller differences may be noise of the timings."""

Finding = Literal["faster", "slower", "no difference shown"]


@dataclass(frozen=True)
class PairedRatio:
    """Median of the ratios baseline / method over pairs of runs, and its confidence interval.

    Attributes:
        median: above 1 if the method costs less. If only the upper of two middle ratios is infinite, it is the lower.
        low: lower end of the interval; 0 if there are too few pairs for one, or if the method failed to arrive in too
            many pairs.
        high: upper end; infinite if there are too few pairs, or if the baseline failed to arrive in too many.
    """

    median: float
    low: float
    high: float
    pairs: int

    @property
    def finding(self) -> Finding:
        """What the ratio shows, if this is the only pair that was looked at; among many, ask a `Contest`."""
        if self.low > MARGIN:
            return "faster"
        return "slower" if self.high < 1 / MARGIN else "no difference shown"


def compare_pairs(costs: Sequence[float | None], baseline: Sequence[float | None]) -> PairedRatio:
    """Compare a method's costs with a baseline's; the two costs at one index belong to the same seed.

    A cost of None stands for a run that did not arrive. It is worse than any number, and equal to another None.

    The interval lies between two of the sorted ratios, and contains the true median with probability `CONFIDENCE`
    whatever their distribution is. For two equal methods, it excludes 1 in at most 5 of 100 comparisons. A bootstrap
    would be too narrow for few pairs: with five pairs, it finds a difference between equal methods in 1 of 16 cases.
    """
    ratios = [divide_costs(baseline_cost, cost) for cost, baseline_cost in zip(costs, baseline, strict=True)]
    if not ratios:
        raise ValueError("no pairs to compare")
    return _summarize(ratios, lowest=0.0)


def compare_runs(costs: Mapping[int, float | None], baseline: Mapping[int, float | None]) -> PairedRatio | None:
    """Compare costs that are keyed by seed or repetition, at the keys that both have; None if they share no key."""
    shared = sorted(costs.keys() & baseline.keys())
    return compare_pairs([costs[run] for run in shared], [baseline[run] for run in shared]) if shared else None


def compare_differences(costs: Mapping[int, float | None], baseline: Mapping[int, float | None]) -> PairedRatio | None:
    """Do as `compare_runs` with baseline - method in place of the ratio, for scores, which may be negative."""
    differences = [_subtract(baseline[run], costs[run]) for run in costs.keys() & baseline.keys()]
    return _summarize(differences, lowest=-inf) if differences else None


def _summarize(values: Sequence[float], lowest: float) -> PairedRatio:
    ordered = sorted(values)
    outside = count_outside(len(ordered))
    low, high = (ordered[outside - 1], ordered[-outside]) if outside else (lowest, inf)
    middle = median(ordered)
    return PairedRatio(middle if middle < inf else median_low(ordered), low, high, len(ordered))


def to_finite(value: float | None) -> float | None:
    """Return the value if it is finite, and else None: JSON has neither infinity nor NaN."""
    return value if value is not None and isfinite(value) else None


def count_outside(pairs: int) -> int:
    """Return k such that the interval reaches from the k-th lowest to the k-th highest ratio; 0 for too few pairs.

    The true median is below the k-th lowest of n values with the probability that fewer than k of n fair coins show
    heads.
    """
    place = 0
    below = 1  # of the 2**pairs outcomes of the coins, those with at most `place` heads
    while 2 * below <= (1 - CONFIDENCE) * 2**pairs:
        place += 1
        below += comb(pairs, place)
    return place


FEWEST_PAIRS = next(pairs for pairs in range(1, 100) if count_outside(pairs))
"""Fewest pairs that can show a difference: 6 at a confidence of 0.95."""


def divide_costs(baseline: float | None, cost: float | None) -> float:
    """Return baseline / cost, where None is worse than any number."""
    if baseline == cost:
        return 1.0
    if cost is None:
        return 0.0
    return inf if baseline is None or cost == 0 else baseline / cost


def _subtract(baseline: float | None, cost: float | None) -> float:
    """Return baseline - cost, where None is worse than any number."""
    if baseline == cost:
        return 0.0
    return (inf if baseline is None else baseline) - (inf if cost is None else cost)
