"""One number for one model: what a run records for its averaged model is what the exported file has."""

from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from torch import nn

from decentral.config.loading import load_experiment
from decentral.experiment.exporting.export import find_best_node, load_run_models, select_model
from decentral.experiment.main_method import simulate_main_method
from decentral.experiment.preparation.prepared_run import PreparedRun, prepare_main_method
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.results.reading import read_evaluations
from decentral.experiment.results.run_folder import AVERAGED_MODEL_FILE
from decentral.experiment.run import run_rank
from decentral.runtime.common_buffers import merge_buffers
from decentral.runtime.drivers.lockstep import LockstepDriver
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.notices import BIASED, ignore
from tests.experiment.tasks.model_scores import scored

MODEL = """
from torch import nn

def build():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))
"""
BASE: dict[str, Any] = {
    "nodes": 4,
    "rounds": 6,
    "evaluate_every": 6,
    "diagnostics": [],
    "batch_size": 16,
    "data": "digits",
    "partition": {"name": "shards", "per_node": 3},
    "model": "running_statistics:build",
    "optimizer": {"lr": 0.1},
    "topology": "ring",
    "checkpoint": {"every": 6},
}
PUSHED = {"name": "directed_exponential", "weights": "column-stochastic"}
CASES: dict[str, dict[str, Any]] = {
    "gossip": {"algorithm": "dsgd"},
    "float64": {"algorithm": "dsgd", "dtype": "float64"},
    "all-reduce": {"algorithm": "allreduce"},
    "push-sum": {"algorithm": "sgp", "topology": PUSHED},
    "controlled": {"algorithm": {"name": "consensus-control", "of": "dsgd", "target": 0.1}},
    "walks": {"algorithm": {"name": "mcgd", "tokens": 2, "visits": 4}},
    "tokens": {"algorithm": {"name": "token-gossip", "visits": 4}},
    "a hub": {"algorithm": "async-sgd", "topology": "star", "clock": {"gradient_s": 0.1}},
    "a server": {"algorithm": {"name": "fedavg", "every": 2}, "topology": "star", "participation": 0.4},
    "absences": {"algorithm": "dsgd", "participation": 0.4},
    "no waiting": {"algorithm": "ad-psgd", "clock": {"gradient_s": [0.1, 0.1, 0.1, 0.3]}},
}


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep checkpoints from listing all test modules as the user's code."""
    monkeypatch.chdir(tmp_path)


def ready_in(folder: Path, changes: dict[str, Any]) -> PreparedRun:
    (folder / "running_statistics.py").write_text(MODEL)
    (folder / "run.yaml").write_text(yaml.safe_dump(BASE | changes))
    return prepare_main_method(load_experiment(folder / "run.yaml").experiment)


@pytest.mark.filterwarnings("ignore:model running_statistics")
@pytest.mark.parametrize("case", CASES)
@pytest.mark.long_except("gossip", "tokens", "a server")
@ignore(BIASED)
def test_every_exported_model_scores_what_was_recorded(case: str, tmp_path: Path) -> None:
    """Evaluation and export must use the same running statistics for the average."""
    ready, run = ready_in(tmp_path, CASES[case]), tmp_path / "run"
    simulate_main_method(ready, run, "", lambda *_: None)
    last = read_evaluations(run / "metrics.jsonl")[-1]
    assert last.node_accuracy is not None
    for wanted in (None, "round-6"):
        at = load_run_models(run, wanted)
        for which, node in (("node=0", 0), ("node=3", 3), ("best", find_best_node(last))):
            assert scored(ready, select_model(at, which)[0])[0] == last.node_accuracy[node]
        if wanted is None or case != "walks":  # a checkpoint has no mean of the tokens
            accuracy, loss = scored(ready, select_model(at, "average")[0])
            assert (accuracy, loss) == (last.accuracy, pytest.approx(last.test_loss, rel=1e-5))


@pytest.mark.filterwarnings("ignore:model running_statistics")
@ignore(BIASED)
def test_a_hub_has_the_others_statistics_in_folders_without_a_copy(tmp_path: Path) -> None:
    ready, run = ready_in(tmp_path, CASES["a hub"]), tmp_path / "run"
    simulate_main_method(ready, run, "", lambda *_: None)
    (run / AVERAGED_MODEL_FILE).unlink()
    source = load_run_models(run, None)
    model, _ = select_model(source, "average")
    assert torch.equal(model["1.weight"], source.read_model(0)["1.weight"])
    others = torch.stack([source.read_model(node)["2.running_mean"] for node in (1, 2, 3)])
    torch.testing.assert_close(model["2.running_mean"], others.mean(0))


@pytest.mark.filterwarnings("ignore:model running_statistics")
def test_real_ranks_keep_the_averaged_model_that_they_evaluated(tmp_path: Path) -> None:
    """They may add up in another order than an export does, and no machine need have all nodes' files."""
    ready = ready_in(tmp_path, {"algorithm": "dsgd", "checkpoint": {}, "rounds": 2})
    seen: list[Evaluation] = []
    trained = on_ranks(4, lambda world: run_rank(world, ready, epoch=1, run=7, observe=seen.append))
    assert [each.averaged_model is None for each in trained] == [False, True, True, True]
    assert scored(ready, trained[0].averaged_model) == (seen[-1].accuracy, seen[-1].test_loss)


class Mixed(nn.Module):
    """Buffers of several dtypes."""

    def __init__(self, node: int) -> None:
        super().__init__()
        self.register_buffer("usual", torch.tensor([1.0, 2.0]) * node)
        self.register_buffer("low", torch.full((2, 1), 30000.0 + 16 * node, dtype=torch.float16))
        self.register_buffer("high", torch.tensor(1 + 2.0**-40 * node, dtype=torch.float64))
        self.register_buffer("count", torch.tensor(node))


def test_buffers_of_every_dtype_are_averaged_or_copied() -> None:
    """Four numbers of 30,000 have no sum in float16."""
    driver, modules = LockstepDriver([lambda _: None] * 4), {node: Mixed(node) for node in range(4)}  # type: ignore[arg-type, return-value]
    buffers = {node: dict(module.named_buffers()) for node, module in modules.items()}
    found = merge_buffers(driver, buffers, ["usual", "low", "high"], [])
    assert {name: tensor.dtype for name, tensor in found.items()} == {
        "usual": torch.float32, "low": torch.float16, "high": torch.float64
    }  # fmt: skip
    assert found["usual"].tolist() == [1.5, 3.0]
    assert found["low"].tolist() == [[30024.0], [30024.0]] or found["low"].tolist() == [[30016.0], [30016.0]]
    assert found["high"].item() == 1 + 1.5 * 2.0**-40
    without_hub = merge_buffers(driver, buffers, ["usual"], ["high", "count"], {0: 0, 1: 1, 2: 1, 3: 1})
    assert [tensor.tolist() for tensor in without_hub.values()] == [[2.0, 4.0], 1 + 2.0**-40, 1]


def test_without_floating_buffers_nothing_is_sent() -> None:
    class Silent(LockstepDriver):
        def mean(self, *_: Any) -> torch.Tensor:
            raise AssertionError

    assert merge_buffers(Silent([lambda _: None]), {0: {}}, [], []) == {}  # type: ignore[arg-type, return-value]
