"""A simulation with `vectorize` gives the results of a plain one, to rounding, or says why it is a plain one."""

import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.config.registry import METHODS
from decentral.experiment.preparation import vectorization
from decentral.experiment.results.evaluation import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.tasks.joint_gradients import StackedModel
from tests.algorithms.laws.methods import EXPERIMENT, build_settings, prepare_run
from tests.experiment.notices import LAST_STEPS, OF_SOME_METHODS, ignore

pytestmark = ignore(*OF_SOME_METHODS, LAST_STEPS)

SHORT = {"rounds": 6, "dtype": "float64", "diagnostics": []}
TEXT = {"data": {"name": "pydoc-topics", "context": 4, "test_fraction": 0.001}, "partition": None, "batch_size": 2}
GPT = {"name": "gpt", "width": 8, "heads": 2, "layers": 1}
SIMULATED = [name for name in METHODS if name != "ddp"]  # DDP has no simulated nodes


class Tied(nn.Module):
    """A model with a matrix that two layers share, a frozen layer, and a parameter without a gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.Linear(10, 10), nn.Tanh(), nn.Linear(10, 10))
        self.layers[4].weight = self.layers[2].weight
        self.layers[1].requires_grad_(False)
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layers(inputs)


class Branching(Tied):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layers(inputs if inputs.sum() > 0 else -inputs)


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of nodes in each vectorized pass; the first is that of the trial."""
    sizes: list[int] = []
    differentiate = StackedModel.differentiate

    def count(self: StackedModel, at: torch.Tensor, *arguments: Any, **keywords: Any) -> torch.Tensor:
        sizes.append(len(at))
        return differentiate(self, at, *arguments, **keywords)

    monkeypatch.setattr(StackedModel, "differentiate", count)
    return sizes


def compare(settings: dict[str, Any], tolerance: float = 1e-9) -> list[str]:
    """Assert that both kinds of simulation agree; return why the second was not vectorized."""
    results = []
    for vectorize in (False, True):
        rows: list[Evaluation] = []
        prepared = prepare_run(settings | {"vectorize": vectorize})
        with warnings.catch_warnings(record=True) as told:
            warnings.filterwarnings("always", vectorization.NODE_BY_NODE)
            modules = simulate(prepared, rows.append)
        results.append(([module.state_dict() for module in modules.values()], rows[-1]))
    (models, last), (vectorized_models, vectorized_last) = results
    torch.testing.assert_close(vectorized_models, models, rtol=tolerance, atol=tolerance)
    assert vectorized_last.loss == (last.loss and pytest.approx(last.loss, rel=tolerance))  # private methods have none
    assert vectorized_last.bytes_sent == last.bytes_sent
    return [str(warning.message) for warning in told]


@pytest.mark.long_except("dsgd", "choco", "qg-dadam", "allreduce", "ad-psgd", "sa-srrw", "fedspeed")
@pytest.mark.parametrize("name", SIMULATED)
def test_every_method(name: str, passes: list[int]) -> None:
    settings = build_settings(name, **SHORT)
    algorithm = prepare_run(settings).algorithm
    reasons = compare(settings)
    assert bool(reasons) == (algorithm.is_asynchronous or algorithm.sends_messages or algorithm.passes_tokens)
    # A method that needs the samples themselves may ask for no plain gradient at all.
    assert bool(reasons) or algorithm.needs_samples or len(passes) > 1


@pytest.mark.parametrize(
    "settings",
    [
        {"model": {"name": "resnet20", "norm": "batch"}, "batch_size": 4, "rounds": 2, "augment": {"crop": 1}}
        | {"data": {"name": "digits", "test_fraction": 0.01}},
        TEXT | {"model": GPT, "optimizer": {"name": "adamw", "lr": 0.01}, "max_grad_norm": 0.5},
        {"model": f"{__name__}:Tied", "optimizer": {"momentum": 0.9, "weight_decay": 0.1}},
        {"batch_size": [4, 8, 4, 4], "nodes": 4, "order": "with-replacement", "clock": {}},
        {"data": "quadratics", "partition": None, "model": "linear", "optimizer": {"weight_decay": 0.1}},
        {"participation": 0.7},
        {"precision": "bf16", "dtype": "float32"},
    ],
    ids=["BatchNorm", "transformer", "tied", "unequal batches", "least squares", "participation", "bf16"],
)
def test_models_and_settings(settings: dict[str, Any], passes: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vectorization, "CPU_PASS_BYTES", vectorization.GPU_PASS_BYTES)  # which admits the ResNet
    tolerance = 1e-2 if "precision" in settings else 1e-7
    assert not compare(EXPERIMENT | SHORT | {"algorithm": "dsgd"} | settings, tolerance)
    assert len(passes) > 1


def test_many_nodes_are_divided_into_passes(passes: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(vectorization, "measure_activation_bytes", lambda *_: vectorization.CPU_PASS_BYTES // 20)
    assert not compare(EXPERIMENT | SHORT | {"algorithm": "dsgd", "nodes": 41, "rounds": 1, "partition": None})
    assert passes[1:] == [14, 14, 13]


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        (TEXT | {"model": GPT | {"dropout": 0.1}}, "the model draws random numbers"),
        ({"model": f"{__name__}:Branching"}, "`torch.func.vmap` cannot run the model"),
        ({"regularizers": "wasserstein"}, "`regularizers` works on each node's own module"),
        (
            {"model": {"name": "mlp", "hidden": [4000]}, "rounds": 1},
            "MB of tensors, so batching several nodes would not be faster",
        ),
    ],
    ids=["dropout", "branching", "penalty", "large"],
)
def test_what_cannot_be_vectorized_keeps_its_bits_and_says_why(settings: dict[str, Any], reason: str) -> None:
    (told,) = compare(EXPERIMENT | SHORT | {"algorithm": "dsgd", "rounds": 2} | settings, tolerance=0)
    assert reason in told


def test_a_vectorized_run_resumes_with_or_without_it(tmp_path: Path) -> None:
    settings = EXPERIMENT | SHORT | {"algorithm": "dsgd", "optimizer": {"name": "adam", "lr": 0.01}, "vectorize": True}
    settings |= {"checkpoint": {"every": 3}}
    whole = decentral.simulate(settings, out=tmp_path / "whole").curves["test_loss"][-1]
    for vectorize in (True, False):
        half = decentral.simulate(settings, rounds=3, out=tmp_path / f"{vectorize}")
        loss = decentral.simulate(settings, vectorize=vectorize, resume=half.folder).curves["test_loss"][-1]
        assert loss == whole if vectorize else np.isclose(loss, whole, rtol=1e-9)


@pytest.mark.filterwarnings("default::decentral.errors.Notice")
def test_only_the_trials_of_tuning_are_vectorized_by_default(
    passes: list[int], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = EXPERIMENT | SHORT | {"algorithm": "dsgd", "baselines": [], "tune": {"lr": [0.1, 0.2], "seed": 5}}
    decentral.speedup(settings, simulated=True, tune=True, vectorize=False, out=tmp_path / "never")
    assert not passes
    decentral.speedup(settings, simulated=True, tune=True, out=tmp_path / "default")
    assert passes == [2, *[3] * 6] * 2
    decentral.speedup(settings, simulated=True, tune=True, algorithm="ad-psgd", clock={}, out=tmp_path / "async")
    assert "node by node, since the nodes of ad-psgd step asynchronously" in capsys.readouterr().err
