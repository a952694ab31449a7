"""Logistic regression and the diagnostic `objective`, against NumPy and scikit-learn's solver."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

import decentral
from decentral.errors import ConfigError

DECAY = 0.05
RNG = np.random.default_rng(0)
FEATURES = RNG.normal(size=(41, 5)).round(3)
LABELS = np.where(FEATURES @ RNG.normal(size=5) + RNG.normal(size=41) > 0, 1, -1)


def compute_objective(x: Any) -> float:
    return float(np.logaddexp(0, -LABELS * (FEATURES @ x)).mean() + DECAY / 2 * x @ x)


@pytest.fixture
def experiment(tmp_path: Path) -> dict[str, Any]:
    rows = (" ".join(f"{index}:{value}" for index, value in enumerate(row, start=1)) for row in FEATURES)
    (tmp_path / "samples").write_text("".join(f"{label:+} {row}\n" for label, row in zip(LABELS, rows, strict=True)))
    return {
        "nodes": 3,
        "rounds": 6,
        "batch_size": 4,
        "dtype": "float64",
        "diagnostics": ["objective"],
        "data": {"name": "libsvm", "file": str(tmp_path / "samples"), "test_fraction": 0},
        "model": "logistic",
        "optimizer": {"lr": 0.5, "weight_decay": DECAY, "schedule": {"name": "inverse", "offset": 3}},
        "algorithm": "dsgd",
        "topology": "path",
    }


def test_one_node_with_all_samples_is_gradient_descent_at_rates_of_one_over_t(
    experiment: dict[str, Any], tmp_path: Path
) -> None:
    x = np.zeros(5)
    for step in range(6):
        gradient = -FEATURES.T @ (LABELS / (1 + np.exp(LABELS * (FEATURES @ x)))) / len(LABELS) + DECAY * x
        x -= 1.5 / (step + 3) * gradient
    run = decentral.simulate(experiment, nodes=1, batch_size=41, algorithm="allreduce", out=tmp_path / "run")
    (weight,) = run.model().parameters()
    assert np.allclose(weight.detach()[0], x, atol=1e-12)


def test_objective_and_distances_are_those_of_all_samples(experiment: dict[str, Any], tmp_path: Path) -> None:
    solver = LogisticRegression(fit_intercept=False, tol=1e-12, solver="newton-cg")
    weight = 1 / (DECAY * len(LABELS))  # in place of the argument C, which scikit-learn 1.10 deprecates
    optimum = solver.fit(FEATURES, LABELS, sample_weight=[weight] * len(LABELS)).coef_[0]
    compared = decentral.speedup(experiment, simulated=True, baselines=[], out=tmp_path / "run")
    ((run,),) = compared.runs.values()
    x = next(run.model().parameters()).detach().numpy()[0]
    last = run.evaluations[-1]
    assert run.curves["objective"][0] == pytest.approx(np.log(2))
    assert last.objective == compared.document.methods[0].final_objective == pytest.approx(compute_objective(x))
    assert last.suboptimality == pytest.approx(compute_objective(x) - compute_objective(optimum), abs=1e-10)
    assert last.distance_to_optimum == pytest.approx(np.linalg.norm(x - optimum), abs=1e-6)
    page = compared.write_report().read_text()
    for quantity in ("Suboptimality", "Distance to the optimum"):
        assert f"{quantity} (averaged model) against rounds" in page


@pytest.mark.long
@pytest.mark.processes
def test_real_ranks_measure_what_the_simulator_does(experiment: dict[str, Any], tmp_path: Path) -> None:
    simulated = decentral.simulate(experiment, nodes=2, out=tmp_path / "simulated")
    real = decentral.train(experiment, nodes=2, out=tmp_path / "real")
    for curve in ("objective", "suboptimality", "distance_to_optimum"):
        assert np.array_equal(real.curves[curve], simulated.curves[curve])


@pytest.mark.filterwarnings("default::decentral.errors.Notice")
def test_without_a_sure_optimum_only_the_objective_is_measured(
    experiment: dict[str, Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    decoupled = decentral.simulate(experiment, optimizer={"name": "adamw", "lr": 0.1}, out=tmp_path / "adamw")
    assert "the distance to the optimum is not measured, since without `optimizer.weight" in capsys.readouterr().err
    deep = decentral.simulate(experiment, model="mlp", out=tmp_path / "mlp")
    assert decoupled.curves["objective"] == pytest.approx(decoupled.curves["test_loss"])  # of the same samples
    for run in (decoupled, deep):
        assert run.curves.keys() & {"objective", "suboptimality", "distance_to_optimum"} == {"objective"}


def test_logistic_regression_needs_two_classes(experiment: dict[str, Any], tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="need 10 outputs; it needs two classes: use model linear"):
        decentral.simulate(experiment, data="digits", out=tmp_path / "run")
