"""What the clock simulator says of a comparison, beside what was measured."""

from pathlib import Path
from typing import Any

import pytest

from decentral.config.loading import load_experiment
from decentral.errors import ConfigError
from decentral.experiment.comparison.compare import compare_simulated
from decentral.experiment.prediction.comparison import (
    REAL_FOLDER,
    check_predictable,
    predict_comparison,
    simulate_all_seeds,
)
from decentral.experiment.report.headline import build_verdict
from decentral.experiment.report.page import write_report
from decentral.experiment.report.prediction_table import PredictedValue, build_prediction_table, compare_predictions
from decentral.experiment.results.comparison import Comparison
from decentral.experiment.results.reading import read_comparison
from tests.algorithms.contract.small_experiments import DIGITS, prepared
from tests.experiment.report.conftest import blank_curves  # noqa: F401

CLOCK: dict[str, Any] = {"gradient_s": [0.5, 0.125, 0.125, 0.125], "latency_s": 0.01}
SWIFT: dict[str, Any] = {
    "algorithm": "swift",
    "clock": CLOCK,
    "compare": [{"algorithm": "dsgd"}],
    "baselines": [{"algorithm": "ddp"}],
    "duration_s": 2.0,
    "evaluate_every_s": 1.0,
    "rounds": 4,
    "evaluate_every": 2,
    "diagnostics": [],
}


def predicted(folder: Path, gradient_s: list[float]) -> Comparison:
    """A comparison in virtual time, and then a prediction of it by another clock."""
    prepared(folder, DIGITS, SWIFT)
    experiment = load_experiment(folder / "experiment.yaml").experiment
    compare_simulated(experiment, folder / "run", "a command", lambda *_: None)
    clock = experiment.clock
    assert clock is not None
    guess = experiment.model_copy(update={"clock": clock.model_copy(update={"gradient_s": gradient_s})})
    found = predict_comparison(guess, folder / "run", "another command", lambda *_: None)
    assert read_comparison(folder / "run" / "comparison.json") == found
    return found


@pytest.fixture(scope="module")
def found(tmp_path_factory: pytest.TempPathFactory) -> Comparison:
    """A comparison that is predicted by the clock it ran by."""
    return predicted(tmp_path_factory.mktemp("same-clock"), CLOCK["gradient_s"])


def test_by_the_clock_it_ran_by_a_run_is_predicted_without_error(found: Comparison) -> None:
    assert found.predicted is not None
    assert [method.name for method in found.predicted] == ["swift ring", "dsgd ring", "ddp"]
    assert found.predicted[0].per_seed == found.methods[0].per_seed
    for _, pace, seconds in compare_predictions(found):
        assert pace.error == seconds.error == 0.0
        assert pace.measured


def test_ddp_is_predicted_as_all_reduce(found: Comparison) -> None:
    assert found.predicted is not None
    ddp = found.predicted[2]
    assert ddp.algorithm == "allreduce"
    assert ddp.steps_per_second == pytest.approx(2.0, rel=0.2), "as fast as the slowest"


@pytest.mark.parametrize(("real_s", "is_doubted"), [(0.105, False), (0.125, True)])
def test_a_verdict_from_virtual_time_holds_only_if_the_real_runs_got_their_steps(
    real_s: float, is_doubted: bool, tmp_path: Path
) -> None:
    """A simulation with another clock stands in for the real run."""
    clock = {"gradient_s": 0.1, "latency_s": 0, "rate_bit_s": None}
    methods = {"algorithm": "dsgd", "compare": [], "baselines": [{"algorithm": "allreduce", "nodes": 1}]}
    prepared(tmp_path, DIGITS, methods | {"clock": clock, "rounds": 2, "diagnostics": [], "seeds": [3, 4]})
    path = tmp_path / "experiment.yaml"
    real = load_experiment(path, ["seeds=[3]", f"clock.gradient_s={real_s}"]).experiment
    compare_simulated(real, tmp_path / "run" / REAL_FOLDER, "a command", lambda *_: None)
    simulate_all_seeds(load_experiment(path).experiment, tmp_path / "run", lambda *_: None)
    found = read_comparison(tmp_path / "run" / "comparison.json")
    assert found.seeds == [3, 4]
    (run,) = found.methods[0].real_runs
    assert (tmp_path / "run" / run.folder / "metrics.jsonl").exists()
    assert [pace.error for _, pace, _ in compare_predictions(found)] == pytest.approx([real_s / 0.1 - 1] * 2)
    answer = build_verdict(found).answer
    assert ("predicted steps" in answer, "got 80% of" in answer) == (is_doubted, is_doubted)


@pytest.mark.long
@pytest.mark.usefixtures("blank_curves")
def test_a_clock_twice_as_slow_predicts_half_the_steps(tmp_path: Path) -> None:
    found = predicted(tmp_path, [2 * each for each in CLOCK["gradient_s"]])
    errors = {name: (pace.error, seconds.error) for name, pace, seconds in compare_predictions(found)}
    assert errors["swift ring"] == (pytest.approx(-0.5, abs=0.01), pytest.approx(0.0))
    assert errors["dsgd ring"] == (pytest.approx(-0.5, abs=0.02), pytest.approx(1.0, abs=0.05))
    table = build_prediction_table(found)
    assert table is not None
    cells = dict(table.rows)["swift ring"]
    assert cells[:3] == ["4.00", "8.00", "-50%"]
    page = write_report(tmp_path / "run").read_text()
    assert "Predicted and measured" in page
    assert "-50%" in page


def test_what_was_not_reached_has_no_error() -> None:
    assert PredictedValue(None, 1.0).error is None
    assert PredictedValue(1.0, None).error is None
    assert PredictedValue(3.0, 2.0).error == 0.5


def test_without_a_clock_nothing_is_predicted(tmp_path: Path) -> None:
    prepared(tmp_path, DIGITS, {"algorithm": "dsgd"})
    with pytest.raises(ConfigError, match="found no clock: section"):
        check_predictable(load_experiment(tmp_path / "experiment.yaml").experiment)


def test_shares_of_the_seeds_make_up_the_whole_comparison(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With random step times, the rounds that fit into the budget depend on the seed of the pilots."""
    methods = {"algorithm": "dsgd", "compare": [], "baselines": [{"algorithm": "allreduce", "first_seeds": 2}]}
    length = {"clock": {"gradient_s": 0.1, "varies": "exponential"}, "budget_s": 2.0, "rounds": 20, "seeds": [5, 4, 3]}
    prepared(tmp_path, DIGITS, methods | length | {"evaluate_every_s": 2.0, "diagnostics": []})
    experiment = load_experiment(tmp_path / "experiment.yaml").experiment
    alone = compare_simulated(experiment, tmp_path / "alone", "a command", lambda *_: None)
    for first in (1, 0):
        compare_simulated(experiment, tmp_path / "shared", "a command", lambda *_: None, share=slice(first, None, 2))
    assert not (tmp_path / "shared" / "comparison.json").exists(), "a verdict on some seeds would mislead"
    monkeypatch.delattr("decentral.experiment.comparison.compare.run_and_record")  # nothing is left to run
    assert compare_simulated(experiment, tmp_path / "shared", "a command", lambda *_: None).methods == alone.methods
