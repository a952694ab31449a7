"""`decentral speedup` on what people run: nodes of several ranks, `survive`, and one node as a baseline.

The oracle is the simulator, whose nodes have no ranks.
"""

import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

import decentral
from tests.integrations.loop.launchers import run
from tests.runtime.multirank.one_node import ONE_NODE

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]
COMPARISON = {
    "nodes": 2,
    "rounds": 8,
    "evaluate_every": 4,
    "batch_size": 15,
    "data": "digits",
    "model": "linear",
    "topology": "complete",
    "algorithm": "dsgd",
    "dtype": "float64",
    "diagnostics": [],
    "seeds": [0],
    "baselines": [{"algorithm": "allreduce"}, {"algorithm": "ddp"}, ONE_NODE],
}


def compare(folder: Path, **settings: Any) -> tuple[dict[str, Any], str]:
    """Return the first run of each method by its label, and the command's output."""
    (folder / "e.yaml").write_text(yaml.safe_dump(COMPARISON | settings))
    code, log = run(folder, sys.executable, "-m", "decentral", "speedup", "e.yaml", "--out", "run")
    assert code == 0, log
    assert "Traceback" not in log
    methods = decentral.ComparisonResult(folder / "run").document.model_dump()["methods"]
    return {method["name"]: method["per_seed"][0] for method in methods}, log


def simulate_loss(**settings: Any) -> float:
    return float(decentral.simulate(COMPARISON | settings).curves["test_loss"][-1])


def read_loss(folder: Path, result: dict[str, Any]) -> float:
    return float(decentral.RunResult(folder / "run" / result["folder"]).curves["test_loss"][-1])


@pytest.mark.filterwarnings("ignore::decentral.errors.Notice")
@pytest.mark.parametrize(
    "settings",
    [
        {"ranks_per_node": 2},
        pytest.param({"transport": {"survive": True}}, marks=pytest.mark.long),
        pytest.param({"ranks_per_node": 2, "transport": {"survive": True}}, marks=pytest.mark.long),
    ],
    ids=["ranks", "survive", "both"],
)
def test_each_method_has_the_loss_of_the_simulator(settings: dict[str, Any], tmp_path: Path) -> None:
    trees = {"algorithm": {"name": "tree-allreduce", "bits": 32}}
    results, _ = compare(tmp_path, baselines=[*COMPARISON["baselines"], trees], **settings)
    gossip, allreduce, ddp, alone, along_trees = (read_loss(tmp_path, result) for result in results.values())
    assert gossip == pytest.approx(simulate_loss(), abs=1e-9)
    assert allreduce == pytest.approx(simulate_loss(algorithm="allreduce"), abs=1e-9)
    assert ddp == pytest.approx(allreduce, abs=1e-9)
    assert along_trees == pytest.approx(allreduce, abs=1e-6)  # its sums are in float32
    assert alone == pytest.approx(simulate_loss(**ONE_NODE), abs=1e-9)
    assert alone != pytest.approx(allreduce, abs=1e-4)


@pytest.mark.long
def test_the_comparison_goes_on_after_nodes_of_two_ranks_have_diverged(tmp_path: Path) -> None:
    wild = {"algorithm": "dsgd", "label": "wild", "optimizer": {"lr": 1e30}}
    results, _ = compare(tmp_path, ranks_per_node=2, model="mlp", dtype="float32", compare=[wild])
    assert [label for label, result in results.items() if result["failure"]] == ["wild"]
