"""A score of the user's own, from the evaluations of each node to the table and the report."""

from json import loads
from pathlib import Path
from typing import Any

import pytest

from decentral import load
from decentral.experiment.api.results import ComparisonResult, RunResult
from tests.cli.conftest import Command

METRIC = """\
import torch

def f1(outputs: torch.Tensor, targets: torch.Tensor, positive: int = 0) -> torch.Tensor:
    is_found, is_true = outputs.argmax(dim=1) == positive, targets == positive
    return 2 * (is_found & is_true).sum() / (is_found.sum() + is_true.sum())

def error(outputs, targets):
    return (outputs.argmax(dim=1) != targets).float().mean()
"""


@pytest.fixture
def scored(small: Path) -> Path:
    """An experiment of seconds, with a module of metrics beside it."""
    (small.parent / "scores.py").write_text(METRIC)
    small.write_text(small.read_text().replace("target: 0.5\n", "diagnostics: []\n"))
    return small


def read_rows(run: str) -> list[dict[str, Any]]:
    return [loads(line) for line in Path(run, "metrics.jsonl").read_text().splitlines()]


@pytest.mark.usefixtures("blank_curves")
def test_a_score_stands_beside_accuracy_in_all_results(scored: Path, decentral: Command) -> None:
    options = ["-s", "metric={name: scores:error, better: lower}", "--simulated", "--out", "both"]
    done = decentral("speedup", scored.name, *options, "--json")
    assert done.code == 0, done.err
    assert "  metric 0." in done.err
    for method in done.json["methods"]:
        (run,) = method["per_seed"]
        rows = read_rows(f"both/{run['folder']}")
        assert [row["metric"] for row in rows] == pytest.approx([1 - row["accuracy"] for row in rows])
        assert rows[-1]["node_metric"] == pytest.approx([1 - each for each in rows[-1]["node_accuracy"]])
        assert method["final_metric"] == pytest.approx(1 - method["final_accuracy"])
        assert method["worst_node_metric"] == pytest.approx(1 - method["worst_node_accuracy"])
    assert done.json["metric"] == {"name": "error", "better": "lower"}

    assert "error" in decentral("report", "both").out.partition("\ndsgd")[0]  # among the table's titles
    page = Path("both/report.html").read_text()
    assert "error (averaged model) against rounds" in page
    assert "Worst node error" in page
    comparison = ComparisonResult("both")
    assert comparison.plot("metric").axes[0].get_ylabel() == "error\n(averaged model)"


@pytest.mark.usefixtures("blank_curves")
def test_a_target_may_refer_to_the_score(scored: Path, decentral: Command) -> None:
    metric = "metric={name: scores:f1, positive: 3, target: 0.5}"
    done = decentral("speedup", scored.name, "-s", metric, "--simulated", "--out", "run", "--json")
    assert done.code == 0, done.err
    assert (done.json["score"], done.json["target"]) == ("metric", 0.5)
    for method in done.json["methods"]:
        rows = read_rows(f"run/{method['per_seed'][0]['folder']}")
        reached = [row["round"] for row in rows if min(row["node_metric"]) >= 0.5]
        assert method["rounds_to_target"] == (reached[0] if reached else None)
    page = Path("run/report.html").read_text()
    assert "reached the target of f1 0.5" in page
    assert "No method reached" not in page
    refused = decentral("check", scored.name, "-s", metric, "-s", "target=0.9")
    assert refused.code == 2
    assert "metric.target: found another target in the experiment; remove one of the two" in refused.err


def test_a_resumed_run_may_begin_to_score(scored: Path, decentral: Command) -> None:
    """Evaluations do not change training, and older checkpoints know nothing of metrics."""
    options = ["-s", "metric=scores:f1", "-s", "checkpoint.every=8"]
    assert decentral("simulate", scored.name, *options, "--out", "whole").code == 0
    assert decentral("simulate", scored.name, "-s", "rounds=8", *options[2:], "--out", "run").code == 0
    done = decentral("simulate", scored.name, *options, "--resume", "run")
    assert done.code == 0, done.err
    before, after = read_rows("whole"), read_rows("run")
    assert [row["metric"] for row in after] == [None, None, None, before[-1]["metric"]]
    assert after[-1]["node_metric"] == before[-1]["node_metric"]
    assert RunResult("run").curves["node_metric"].shape == (4, 4)


@pytest.mark.long
@pytest.mark.processes
def test_real_processes_have_the_scores_of_simulated_nodes(scored: Path, decentral: Command) -> None:
    options = ["-s", "metric=scores:f1", "-s", "nodes=2"]
    assert decentral("simulate", scored.name, *options, "--out", "simulated").code == 0
    assert decentral("train", scored.name, *options, "--out", "real").code == 0
    simulated, real = read_rows("simulated"), read_rows("real")
    assert [row["node_metric"] for row in real] == [row["node_metric"] for row in simulated]
    assert [row["metric"] for row in real] == pytest.approx([row["metric"] for row in simulated])


def test_the_direction_of_a_metric_is_known_or_given(decentral: Command, tmp_path: Path) -> None:
    """If higher always counted as better, a method that does not learn would have the best `error_rate`."""
    (tmp_path / "rates.py").write_text(
        "def error(outputs, targets):\n    return (outputs.argmax(1) != targets).float().mean()\nerror_rate = error\n"
    )
    (tmp_path / "rates.yaml").write_text(
        "{nodes: 2, rounds: 1, data: digits, model: linear, algorithm: dsgd, topology: ring, metric: rates:error_rate}"
    )
    refused = decentral("check", "rates.yaml")
    assert refused.code == 2
    assert refused.line.endswith("found no direction; write {name: rates:error_rate, better: higher}, or better: lower")
    assert decentral("check", "rates.yaml", "-s", "metric={name: rates:error_rate, better: lower}").code == 0
    assert load(tmp_path / "rates.yaml", metric="rates:error").experiment.metric.better == "lower"
