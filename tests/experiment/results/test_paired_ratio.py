"""The confidence interval of a paired ratio: exact where it can be, and no difference between equal methods."""

from itertools import product
from math import inf
from statistics import NormalDist

import numpy as np
import pytest

from decentral.experiment.results.paired_ratio import CONFIDENCE, FEWEST_PAIRS, compare_pairs


@pytest.mark.parametrize("pairs", range(1, 13))
def test_swapping_the_labels_of_equal_methods_shows_a_difference_in_at_most_one_of_20(pairs: int) -> None:
    """Each pair of runs can be labeled in two ways; over all of them, equal methods must be told apart that rarely."""
    generator = np.random.default_rng(pairs)
    first, second = generator.lognormal(size=(2, pairs))
    found = 0
    for swaps in product((False, True), repeat=pairs):
        one, other = np.where(swaps, first, second), np.where(swaps, second, first)
        found += compare_pairs(one.tolist(), other.tolist()).finding != "no difference shown"
    assert found <= 2**pairs / 20
    assert (found > 0) == (pairs >= FEWEST_PAIRS)  # and the check can fail


def test_the_interval_contains_the_true_median_as_often_as_it_says() -> None:
    generator = np.random.default_rng(0)
    for pairs in (6, 9, 20):
        ratios = 3 * generator.lognormal(sigma=0.5, size=(2000, pairs))
        intervals = [compare_pairs([1.0] * pairs, each.tolist()) for each in ratios]
        share = np.mean([each.low <= 3 <= each.high for each in intervals])
        margin = NormalDist().inv_cdf(0.999) * (CONFIDENCE * (1 - CONFIDENCE) / 2000) ** 0.5
        assert share >= CONFIDENCE - margin


def test_a_run_that_does_not_arrive_is_worse_than_any_that_does() -> None:
    assert compare_pairs([None] * 6, [9.0] * 6).finding == "slower"
    arrived = compare_pairs([9.0] * 6, [None] * 6)
    assert (arrived.finding, arrived.median) == ("faster", inf)
    assert compare_pairs([None] * 6, [None] * 6).median == 1
    assert compare_pairs([1, 1, 1, 1, 1, None], [2.0] * 6).finding == "no difference shown"


def test_the_ratio_is_that_of_the_pairs_and_not_of_the_medians() -> None:
    costs, baseline = [1, 2, 3, 4, 5, 60], [2, 4, 6, 8, 10, 120]
    found = compare_pairs(costs, baseline)
    assert (found.median, found.low, found.high, found.finding) == (2, 2, 2, "faster")


def test_an_interval_that_misses_1_by_less_than_2_percent_shows_no_difference() -> None:
    findings = [compare_pairs([1.0] * 6, [ratio] * 6).finding for ratio in (0.97, 0.99, 1.01, 1.03)]
    assert findings == ["slower", "no difference shown", "no difference shown", "faster"]
