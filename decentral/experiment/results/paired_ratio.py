"""The ratio of two methods' costs over the same seeds: its median, a confidence interval, and what it shows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import comb, inf, isfinite
from statistics import median, median_low
from typing import Literal

CONFIDENCE = 0.95
"""Least probability that an interval contains the true median."""

MARGIN = 1.02
"""Factor by which an interval must miss 1 to show a difference; the noise of timings can give smaller ones."""

Finding = Literal["faster", "slower", "no difference shown"]


@dataclass(frozen=True)
class PairedRatio:
    """Median of the ratios baseline / method over pairs of runs, and its confidence interval.

    Attributes:
        low: lower end of the interval; 0 if there are too few pairs for one.
        high: upper end; infinite if there are too few, or if the baseline did not arrive often enough.
    """

    median: float
    low: float
    high: float
    pairs: int

    @property
    def finding(self) -> Finding:
        """What the ratio shows: `faster` if the method costs less than the baseline."""
        if self.low > MARGIN:
            return "faster"
        return "slower" if self.high < 1 / MARGIN else "no difference shown"


def compare_pairs(costs: Sequence[float | None], baseline: Sequence[float | None]) -> PairedRatio:
    """Compare a method with a baseline, whose costs at the same seeds stand at the same places.

    None is a run that did not arrive, which is worse than any that did; two of them are equal.

    The interval lies between two of the ordered ratios, and contains the true median with `CONFIDENCE` whatever their
    distribution is. If two methods are equal, it excludes 1 in at most 5 of 100 comparisons. A bootstrap of few pairs
    is narrower than that: of five equal pairs it would find a difference in 1 of 16 cases.
    """
    ratios = sorted(_divide(of_baseline, cost) for cost, of_baseline in zip(costs, baseline, strict=True))
    pairs = len(ratios)
    if not pairs:
        raise ValueError("no pairs to compare")
    outside = count_outside(pairs)
    low, high = (ratios[outside - 1], ratios[-outside]) if outside else (0.0, inf)
    middle = median(ratios)
    return PairedRatio(middle if middle < inf else median_low(ratios), low, high, pairs)


def compare_runs(costs: Mapping[int, float | None], baseline: Mapping[int, float | None]) -> PairedRatio | None:
    """Compare the costs of the runs that both have, by the run's seed or repetition; None if they share none."""
    shared = sorted(costs.keys() & baseline.keys())
    return compare_pairs([costs[run] for run in shared], [baseline[run] for run in shared]) if shared else None


def to_finite(value: float | None) -> float | None:
    """Return a number for a document, which has null in place of infinity and NaN."""
    return value if value is not None and isfinite(value) else None


def count_outside(pairs: int) -> int:
    """Return the place, from either end, of the ordered ratios between which the interval lies; 0 if there is none.

    The true median is below the k-th of n values with the probability that fewer than k of n fair coins show heads.
    """
    place = 0
    below = 1
    while 2 * below <= (1 - CONFIDENCE) * 2**pairs:
        place += 1
        below += comb(pairs, place)
    return place


FEWEST_PAIRS = next(pairs for pairs in range(1, 100) if count_outside(pairs))
"""Fewest pairs that can show a difference."""


def _divide(baseline: float | None, cost: float | None) -> float:
    if baseline == cost:
        return 1.0
    if cost is None:
        return 0.0
    return inf if baseline is None or cost == 0 else baseline / cost
