"""Results of other data or code never meet in a verdict.

If a user repairs the labels and resumes, a baseline that kept its result from the broken ones would be "beaten".
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from decentral.experiment.launching.sweep import SweepRequest, run_cell
from tests.cli.conftest import Command

pytestmark = pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
POINTS = """\
import torch
from pathlib import Path
def load():
    inputs = torch.randn(80, 2, generator=torch.Generator().manual_seed(0))
    labels = (inputs[:, 0] > 0).long()
    if Path("broken").exists():
        labels[:60] = 1 - labels[:60]
    return inputs[:60], labels[:60], inputs[60:], labels[60:]
"""
GRAPH = "import networkx\ndef build(nodes):\n    return networkx.path_graph(nodes)\n"
EXPERIMENT = {"nodes": 2, "rounds": 4, "data": "points:load", "model": "linear", "diagnostics": []}
EXPERIMENT |= {"topology": "./graph.py", "algorithm": "dsgd", "baselines": [{"algorithm": "allreduce"}]}
EXPERIMENT |= {"optimizer": {"lr": 2.0}}
SPEEDUP = "speedup", "e.yaml", "--simulated", "--json"


@pytest.fixture(autouse=True)
def _experiment(tmp_path: Path, blank_curves: None) -> Iterator[None]:
    (tmp_path / "points.py").write_text(POINTS)
    (tmp_path / "graph.py").write_text(GRAPH)
    (tmp_path / "e.yaml").write_text(yaml.safe_dump(EXPERIMENT))
    yield
    sys.modules.pop("points", None)


def list_writes(folder: Path) -> list[int]:
    return [file.stat().st_mtime_ns for file in sorted(folder.rglob("result.json"))]


def test_a_resumed_comparison_repeats_the_runs_of_other_data_or_code(decentral: Command, tmp_path: Path) -> None:
    (tmp_path / "broken").touch()
    assert decentral(*SPEEDUP, "--out", "run").json["methods"][1]["final_accuracy"] < 0.5
    (tmp_path / "broken").unlink()
    repaired = decentral(*SPEEDUP, "-s", "algorithm.every=2", "--resume", "run").json
    assert repaired["methods"][1]["final_accuracy"] > 0.8

    before = list_writes(tmp_path)
    kept = decentral(*SPEEDUP, "-s", "algorithm.every=2", "--resume", "run").json
    assert (list_writes(tmp_path), kept["verdict"]) == (before, repaired["verdict"])
    (tmp_path / "graph.py").write_text(GRAPH.replace("path", "complete"))
    decentral(*SPEEDUP, "-s", "algorithm.every=2", "--resume", "run")
    assert list_writes(tmp_path)[-1] != before[-1], "the baseline has run again"


@pytest.mark.parametrize(
    ("inputs", "reason"),
    [(None, "Some runs have no fingerprint of their data"), ({"decentral": "0"}, "Runs differ in decentral")],
    ids=["release 0.5", "another release"],
)
def test_runs_of_another_release_are_kept_but_not_judged(
    inputs: dict[str, str] | None,
    reason: str,
    decentral: Command,
    tmp_path: Path,
) -> None:
    first = decentral(*SPEEDUP, "--out", "run").json
    file = max(tmp_path.rglob("result.json"))
    stored = json.loads(file.read_text())
    recorded = stored.pop("inputs")
    file.write_text(json.dumps(stored | ({"inputs": recorded | inputs} if inputs else {})))
    before = list_writes(tmp_path)
    again = decentral(*SPEEDUP, "--resume", "run").json
    assert list_writes(tmp_path) == before
    assert again["methods"][1]["final_accuracy"] == first["methods"][1]["final_accuracy"]
    assert again["verdict"] == f"{first['verdict']} {reason}; run all methods again, in a new folder."


def test_seeds_of_other_data_are_pooled_in_the_table_only(decentral: Command, tmp_path: Path) -> None:
    useless = "-s", "optimizer.lr=1e-6", "-s", "baselines=[{algorithm: allreduce, optimizer: {lr: 2}}]"
    decentral(*SPEEDUP, *useless, "-s", "seeds=[0,1,2,3,4]", "--out", "a")
    decentral(*SPEEDUP, *useless, "-s", "seeds=[5]", "--out", "b")
    assert " is behind allreduce (lead -" in decentral("report", "a", "b", "--json").json["verdict"]
    (tmp_path / "broken").touch()
    decentral(*SPEEDUP, *useless, "-s", "seeds=[6]", "--out", "c")
    mixed = decentral("report", "a", "b", "c", "--json").json
    assert [row["seeds"] for row in mixed["rows"]] == [7, 7]
    assert mixed["verdict"].endswith("rounds. Runs differ in the data; run all methods again, in a new folder.")


def test_a_resumed_sweep_repeats_the_cells_of_other_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run() -> float:
        run_cell(SweepRequest(tmp_path / "e.yaml", ["sweep.seed=[0]"], tmp_path / "run", True, simulated=True), 0)
        return float(json.loads(next(tmp_path.rglob("comparison.json")).read_text())["methods"][1]["final_accuracy"])

    monkeypatch.chdir(tmp_path)
    (tmp_path / "broken").touch()
    assert run() < 0.5
    (tmp_path / "broken").unlink()
    assert run() > 0.8
    written = next(tmp_path.rglob("comparison.json")).stat().st_mtime_ns
    run()
    assert next(tmp_path.rglob("comparison.json")).stat().st_mtime_ns == written
