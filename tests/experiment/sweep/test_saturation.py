"""The speed-up of a sweep against batch size and delay, and the point at which it saturates."""

import json
import re
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from decentral.experiment.launching.sweep import SweepRequest, run_cell
from decentral.experiment.report.estimates import Estimate
from decentral.experiment.report.joint_report import read_joint_report
from decentral.experiment.report.saturation import Curve
from decentral.experiment.scoring.gradient_noise import GradientNoise
from tests.cli.conftest import Command

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
LATE_GRADIENTS = {"name": "delayed-dsgd", "of": "gradients", "delay": 0}
RANDOM_DELAYS = {"name": "delayed-dsgd", "of": "gradients", "histogram": [1, 0, 3]}
EXPERIMENT = {
    "nodes": 2,
    "rounds": 40,
    "evaluate_every": 2,
    "batch_size": 4,
    "target": 0.6,
    "diagnostics": [],
    "data": "digits",
    "model": "linear",
    "optimizer": {"lr": 0.1},
    "topology": "complete",
    "algorithm": LATE_GRADIENTS,
    "baselines": [],
}


def run_sweep(folder: Path, **settings: Any) -> Path:
    """Write `sweep.yaml`, run its cells in this process, and return the sweep's folder."""
    file = folder / "sweep.yaml"
    file.write_text(json.dumps(EXPERIMENT | settings))
    request = SweepRequest(file, out=folder / "run", continues=True, simulated=True)
    for index in range(len(request.read_cells())):
        run_cell(request, index)
    return folder / "run"


@pytest.mark.parametrize("noise", [3, 20, 100])
def test_the_critical_size_is_where_the_steps_of_theory_are_twice_the_ideal(noise: int) -> None:
    """With 1 + M / b steps, the speed-up over b = 1 is half of b at b = M + 2."""
    speedups = {size: Estimate((1 + noise) / (1 + noise / size)) for size in (1, 4, 16, 64, 256)}
    assert Curve("batch size", speedups).critical_size == pytest.approx(noise + 2, rel=0.12)


def test_there_is_no_critical_size_beyond_the_runs_that_reached_the_target() -> None:
    assert Curve("delay", {1: Estimate(1.0), 4: Estimate(3.5), 16: Estimate()}).critical_size is None


def test_a_sweep_of_batches_and_delays_has_both_speedups_and_the_estimate(decentral: Command, tmp_path: Path) -> None:
    cases = [{"case": "serial"}, {"case": "batch", "batch_size": 16}, {"case": "delay", "algorithm.delay": 2}]
    folder = run_sweep(tmp_path, sweep={"parallelism": cases})
    document = decentral("report", "run", "--json").json
    serial, batch, delay = (row["rounds_to_target"] for row in document["rows"])
    (saturation,) = document["saturation"]
    assert saturation["batch_size"]["speedups"] == pytest.approx({"8": 1, "32": serial / batch})
    assert saturation["delay"]["speedups"] == pytest.approx({"8": 1, "24": 3 * serial / delay})
    assert saturation["noise"] == decentral("explain", "sweep.yaml", "--noise", "--json").json["noise"]["ratio"]

    printed = " ".join(decentral("report", "run").out.split())
    assert f"delay 1.00x {3 * serial / delay:.2f}x" in printed
    assert "The learning rate is not tuned for each cell" in printed
    assert "estimated critical size" in (folder / "report.html").read_text()
    assert (folder / "report-files" / "table-critical-sizes.tex").exists()


def test_the_cells_of_a_curve_share_one_estimate(tmp_path: Path) -> None:
    estimates = [GradientNoise(256, ratio) for ratio in (5, 7, 9, 11)]
    with patch("decentral.experiment.launching.sweep.estimate_gradient_noise", side_effect=estimates) as estimate:
        report = read_joint_report([run_sweep(tmp_path, rounds=2, sweep={"nodes": [1, 2], "batch_size": [4, 8]})])
    assert estimate.call_count == 2
    assert [*report.noises.values()] == [5, 5, 7, 7]


def test_curves_begin_at_the_smallest_run_that_arrives_and_need_no_estimate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(_: object) -> None:
        raise ValueError("expected more than 1 value per channel")

    monkeypatch.setattr("decentral.experiment.launching.sweep.estimate_gradient_noise", refuse)
    cases = [{"case": "short", "rounds": 2}, {"case": "a", "batch_size": 8}, {"case": "b", "batch_size": 16}]
    (saturation,) = read_joint_report([run_sweep(tmp_path, rounds=20, sweep={"size": cases})]).saturations
    assert [[*curve.speedups] for curve in saturation.curves] == [[16, 32]]
    assert saturation.noise is None
    assert re.search("the gradient noise was not estimated: .*ValueError: expected more", capsys.readouterr().err)


@pytest.mark.long_except("late models")
@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"algorithm": {"name": "delayed-dsgd"}, "sweep": {"algorithm.delay": [0, 2]}}, id="late models"),
        pytest.param({"target": None, "sweep": {"batch_size": [4, 8]}}, id="no target"),
        pytest.param({"target": 1.0, "sweep": {"batch_size": [4, 8]}}, id="missed target"),
        pytest.param({"sweep": {"nodes": [1, 2], "scaling": ["strong", "weak"]}}, id="scaling"),
        pytest.param({"sweep": {"size": [{"case": "a"}, {"case": "b", "batch_size": 8, "model": "mlp"}]}}, id="models"),
        pytest.param({"algorithm": RANDOM_DELAYS, "sweep": {"batch_size": [4, 8]}}, id="random delays"),
    ],
)
def test_other_sweeps_have_no_such_curves(settings: dict[str, Any], tmp_path: Path) -> None:
    report = read_joint_report([run_sweep(tmp_path, **settings)])
    assert report.saturations == []
    assert bool(report.noises) == (settings.get("target") == 1.0)  # only the results show that a target is missed
