"""Among copies of one method, a report rarely names a winner; a large difference is named at six seeds.

The best of many rows must not be compared with a baseline as if it were the only one. Noise also counts below six
seeds, and for final scores and sweeps.
"""

from collections.abc import Sequence
from itertools import product
from typing import Any

import numpy as np
import pytest

from decentral.experiment.report.headline import build_verdict
from tests.experiment.report.trials import CLAIM, NOISES, draw_comparison, join_cells, names_winner, sweep_names_winner

TRIALS = 1000
MOST_FALSE = 0.07


def count_false_winners(rows: int, baselines: int, seeds: int, noise: str, **changes: Any) -> float:
    random = np.random.default_rng([rows, seeds])
    trials = (draw_comparison(random, [1] * rows, baselines, seeds, noise, **changes) for _ in range(TRIALS))
    return sum(map(names_winner, trials)) / TRIALS


@pytest.mark.long_except("2-1-6-misses", "3-1-6-heavy tails")
@pytest.mark.parametrize(
    ("rows", "baselines", "seeds", "noise"),
    [
        (*size, seeds, noise)
        for size, seeds, noise in product([(2, 1), (3, 1), (6, 1), (10, 4)], [1, 6, 9, 17], NOISES)
        if seeds > 1 or noise == "misses"
    ]
    + [(40, 1, 6, "ties"), (40, 20, 6, "log-normal"), (2, 1, 44, "log-normal")],
)
def test_copies_of_one_method_have_no_winner(rows: int, baselines: int, seeds: int, noise: str) -> None:
    rate = count_false_winners(rows, baselines, seeds, noise)
    assert rate <= MOST_FALSE


@pytest.mark.long
@pytest.mark.parametrize("changes", [{"target": None}, {"clock": "none"}], ids=["scores", "rounds"])
@pytest.mark.parametrize(("rows", "baselines", "seeds"), [(2, 0, 17), (2, 1, 6), (3, 1, 9), (10, 1, 6)])
def test_copies_have_no_winner_by_other_measures(rows: int, baselines: int, seeds: int, changes: Any) -> None:
    rate = count_false_winners(rows, baselines, seeds, "log-normal", **changes)
    assert rate <= MOST_FALSE


def test_a_slow_baseline_does_not_make_a_winner_of_a_copy() -> None:
    """The methods differ as a group because of DDP alone, which must not vouch for a lead over the other baseline."""
    random = np.random.default_rng(0)
    trials = (draw_comparison(random, [*[1] * 12, 9, 1], 2, 6, "log-normal") for _ in range(200))
    assert np.mean([CLAIM.search(build_verdict(each).sentences[-1]) is not None for each in trials]) <= MOST_FALSE


@pytest.mark.long_except("3-2-10-1-300")
@pytest.mark.parametrize(
    ("cells", "rows", "seeds", "step", "trials"),
    [
        (3, 2, 10, 1, 300),
        *((*size, 1, TRIALS) for size in [(2, 1, 17), (2, 2, 10), (2, 2, 17), (10, 1, 6), (10, 2, 6), (4, 4, 6)]),
        (10, 2, 6, 3, TRIALS),
    ],
)
def test_a_sweep_of_copies_has_no_winner(cells: int, rows: int, seeds: int, step: int, trials: int) -> None:
    """With a `step`, each cell is so many times slower than the last, and only its own methods are copies."""
    random = np.random.default_rng([cells, rows])

    def is_wrong() -> bool:
        levels = ([step**cell] * rows for cell in range(cells))
        report = join_cells([draw_comparison(random, each, min(rows - 1, 1), seeds, "log-normal") for each in levels])
        return sweep_names_winner(report) if step == 1 else "the best baseline there" in report.verdict.answer

    rate = np.mean([is_wrong() for _ in range(trials)])
    assert rate <= MOST_FALSE


@pytest.mark.parametrize("noise", ["log-normal", "ties", "hard seeds"])
@pytest.mark.parametrize(
    ("levels", "baselines"),
    [([1] + [3] * 9, 1), ([1] * 9 + [3], 1), ([1] * 5 + [3] * 5, 5), ([3**row for row in range(10)], 9)],
    ids=["one winner", "one loser", "two halves", "a ladder"],
)
@pytest.mark.diagonal
def test_a_threefold_gain_is_named_at_six_seeds_among_ten(levels: Sequence[int], baselines: int, noise: str) -> None:
    random = np.random.default_rng(0)
    verdicts = [build_verdict(draw_comparison(random, levels, baselines, 6, noise)) for _ in range(50)]
    rate = np.mean(
        ["as fast as" in verdict.sentences[-1] and "95% CI" in verdict.sentences[-1] for verdict in verdicts]
    )
    assert rate >= 0.95


@pytest.mark.parametrize("gains", [[3] * 5, [3, 3, 3, 1, 1], [3, 1, 1, 1, 1]], ids=["all", "most", "one"])
def test_a_sweep_names_the_cells_with_a_threefold_gain(gains: list[int]) -> None:
    random = np.random.default_rng(0)

    def count_wins() -> int:
        cells = [
            draw_comparison(random, [5**cell, gain * 5**cell], 1, 6, "log-normal") for cell, gain in enumerate(gains)
        ]
        return sum("as fast as" in lines[0] for lines in join_cells(cells).describe_points().values())

    assert np.median([count_wins() for _ in range(11)]) == gains.count(3)
