"""The search for a method's settings, and which trials end early."""

from math import log
from types import SimpleNamespace
from typing import Any

import pytest

from decentral.config.options import method_section
from decentral.experiment.comparison.search import Settings, list_options, move, search
from decentral.experiment.comparison.tuning import is_hopeless
from decentral.experiment.results.speedups import interpolate_seconds
from decentral.experiment.results.tuning import Candidate


def try_bowl(settings: Settings, _: Candidate | None) -> Candidate:
    loss = log(settings["lr"] / 0.225) ** 2 + log(settings.get("every", 20) / 20) ** 2
    options = {key: value for key, value in settings.items() if key != "lr"}
    return Candidate(lr=settings["lr"], options=options, accuracy=None, loss=loss, failure=None)


def test_the_search_keeps_its_budget_and_goes_downhill() -> None:
    found = search(try_bowl, {"lr": 0.1, "every": 30}, 6)
    assert (found.lr, found.options, len(found.candidates)) == (0.225, {"every": 20}, 6)


def test_the_search_ends_when_no_move_helps() -> None:
    found = search(try_bowl, {"lr": 0.225}, 20)
    assert [each.lr for each in found.candidates] == [0.225, 0.338, 0.15, 0.506, 0.1, 0.759, 0.0667, 1.14, 0.0444]
    assert (found.lr, found.edge) == (0.225, None)


def test_the_search_leaves_a_rate_whose_neighbors_are_worse_by_chance() -> None:
    """A baseline that stays at its first rate could lose to a method that it can beat."""

    def try_dented_bowl(settings: Settings, best: Candidate | None) -> Candidate:
        candidate = try_bowl(settings, best)
        return candidate.model_copy(update={"loss": 0.5}) if settings["lr"] == 0.0444 else candidate

    assert search(try_dented_bowl, {"lr": 0.0444}, 12).lr == pytest.approx(0.225, rel=0.01)


def test_no_trial_is_spent_on_a_rate_that_differs_only_by_rounding() -> None:
    """From 0.221 the way down leads to 0.147, which is the first rate again."""
    assert [each.lr for each in search(try_bowl, {"lr": 0.1475}, 4).candidates] == [0.1475, 0.221, 0.332, 0.497]


@pytest.mark.parametrize(
    ("key", "value", "smaller", "larger"),
    [
        ("every", 1, 1, 2),
        ("every", 2, 1, 3),
        ("bits", "auto", 2, 8),
        ("bits", 0.5, 0.4, 0.6),
        ("bits", 0.9, 0.6, 0.9),
        ("bits", 1, 1, 2),
        ("bits", 2, 1, 4),
        ("bits", 16, 8, 16),
        ("bits", 32, 16, 32),
        ("outer_momentum", 0, 0, 0.33),
    ],
)
def test_moves_stay_valid(key: str, value: Any, smaller: Any, larger: Any) -> None:
    assert (move(key, value, -1), move(key, value, 1)) == (smaller, larger)


@pytest.mark.parametrize(
    ("seconds", "loss", "expected"),
    [(1, 3.0, False), (4, 1.6, True), (4, 1.4, False), (4, None, True), (10, 3.0, False)],
)
def test_a_trial_is_hopeless_if_far_behind_in_the_middle(seconds: float, loss: float | None, expected: bool) -> None:
    rows: list[Any] = [SimpleNamespace(seconds=s, test_loss=v) for s, v in [(0, 3), (4, 1), (10, 0.5), (seconds, loss)]]
    assert is_hopeless(rows[-1], rows[:-1]) == expected


def test_seconds_to_a_loss_are_interpolated_in_their_logarithm() -> None:
    known = [(100, 3.0), (400, 2.0), (500, 2.1), (800, 1.8)]
    assert [interpolate_seconds(known, loss) for loss in (3.0, 2.5, 2.0, 1.6)] == pytest.approx([100, 200, 400, 1600])
    assert interpolate_seconds([(1, 2.0), (2, 2.0)], 2.0) is None


def test_a_poor_loss_is_worth_the_shortest_run() -> None:
    """Extrapolating from two short runs with nearly equal losses would give an absurd speed-up."""
    assert interpolate_seconds([(0.02, 3.65), (0.06, 3.645), (4.0, 2.2)], 3.7) == 0.02


@pytest.mark.parametrize(
    ("optimizer", "momentum"), [("torch.optim.SGD", 0.88), ("torch.optim.AdamW", 0.8), (None, "auto")]
)
def test_trials_of_streaming_begin_at_the_value_of_auto_for_the_optimizer(optimizer: str | None, momentum: Any) -> None:
    section = method_section("streaming")
    assert list_options(section(name="streaming"), "auto", optimizer) == {"bits": "auto"}
    options = list_options(section(name="streaming", outer_momentum="auto"), "auto", optimizer)
    assert options == {"bits": "auto", "outer_momentum": momentum}
    assert move("outer_momentum", momentum, -1) < 0.85 < move("outer_momentum", momentum, 1)


@pytest.mark.parametrize(("schedule", "bits"), [("auto", "auto"), ({"pass_steps": 2}, None), (None, 16)])
def test_trials_of_streaming_begin_at_the_bits_of_its_schedule(schedule: Any, bits: Any) -> None:
    section = method_section("streaming")(name="streaming", schedule=schedule)
    assert list_options(section, "ring", "torch.optim.SGD").get("bits") == bits
