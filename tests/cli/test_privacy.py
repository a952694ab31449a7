"""What the commands state of privacy, when they claim nothing, and what they refuse."""

import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from decentral.data.digits import read_digits
from decentral.data.raw_images import standardize_images
from decentral.experiment.results.run_folder import read_metrics
from tests.cli.conftest import Command, Result
from tests.support.combinations import for_each

PRIVATE = """\
nodes: 2
rounds: 3
data: {name: digits, standardize_by: test}
model: linear
algorithm: {name: dp-sgd, epsilon: 3}
topology: complete
baselines: [{algorithm: allreduce}]
"""
CODE = """\
import torch
from torch import nn
class Branching(nn.Flatten):
    def forward(self, x): return super().forward(x if x.sum() > 0 else -x)
class Stream(torch.utils.data.IterableDataset):
    classes = ["even", "odd"]
    def __init__(self, start): self.start = start
    def __iter__(self): return ((torch.full((3,), self.start + k), k % 2) for k in range(200))
def normalized(): return nn.Sequential(nn.BatchNorm2d(1), nn.Flatten(), nn.Linear(64, 10))
def branching(): return nn.Sequential(Branching(), nn.Linear(64, 10))
def stream(): return Stream(0.0), Stream(0.5)
"""
NO_BUDGET = "-s", "algorithm={name: dp-sgd, noise: 1}"
MEANING = "one training sample of one node is replaced by any other; all nodes and the network between them are trusted"


@pytest.fixture
def private(decentral: Command, tmp_path: Path) -> Command:
    (tmp_path / "private.yaml").write_text(PRIVATE)
    (tmp_path / "private_code.py").write_text(CODE)
    (tmp_path / "table.csv").write_text("a,label\n" + "".join(f"{k * k / 7},{k % 2}\n" for k in range(90)))

    def run(command: str, *arguments: str) -> Result:
        return decentral(command, "private.yaml", *arguments)

    return run


def test_a_run_states_what_explain_predicts_and_records_nothing_exact(private: Command, tmp_path: Path) -> None:
    result = private("simulate", "--out", "run")
    assert re.search(r"dp-sgd, accuracy [\d.]+%: epsilon 3, delta 1e-05 for 3 rounds", result.out)
    assert all(MEANING in each.out for each in (result, private("explain"), private("check")))
    stated = private("simulate", "--json").json["methods"][0]["privacy"]
    assert private("explain", "--json").json["privacy"] == {"dp-sgd": stated}
    rows = read_metrics(tmp_path / "run" / "metrics.jsonl")
    assert {(row.loss, row.heterogeneity, row.gradient_diversity) for row in rows} == {(None, None, None)}
    assert not (tmp_path / "run" / "data.json").exists()


@pytest.mark.usefixtures("blank_curves")
def test_tables_have_epsilon_beside_the_accuracy(private: Command, decentral: Command, tmp_path: Path) -> None:
    result = private("speedup", "--simulated", "--out", "a", "-s", "seeds=[0, 1]")
    for text in (" ".join(result.out.split()), (tmp_path / "a" / "report.html").read_text()):
        assert all(part in text for part in ("Epsilon", "delta 1e-05", "not private", MEANING))
        assert re.search(r"epsilon 3\.\d+ for 2 seeds together", text)
    private("simulate", "--out", "b", "-s", "algorithm={name: dp-sgd, noise: 1, randomness: seed}")
    assert decentral("report", "a", "b", "--json").json["methods"][0]["b"]["privacy"]["epsilon"] is None
    joint = (tmp_path / "report.html").read_text()
    assert "dp-sgd in a: epsilon 3," in joint
    assert "dp-sgd in b: epsilon not claimed: the noise follows from the recorded seed" in joint


@pytest.mark.long
@pytest.mark.usefixtures("blank_curves")
def test_tuning_voids_the_claim(private: Command) -> None:
    result = private("speedup", "--simulated", "--tune", "-s", "tune={lr: [0.1, 1], seed: 0}", *NO_BUDGET)
    assert "epsilon not claimed: tuning chooses the settings by" in " ".join(result.out.split())


VOIDING = {
    "algorithm={name: dp-sgd, noise: 0, clip: null}": "gradients are not clipped",
    "algorithm={name: diff2, noise: 0}": "no noise is added",
    "algorithm.randomness=seed": "the noise follows from the recorded seed",
    "algorithm.delta=0.001": "delta 0.001 would allow publishing",
    "diagnostics=[gradients]": "evaluations record statistics of exact gradients",
    "diagnostics=[objective]": "evaluations record the exact training loss",
    "data.standardize_by=training": "inputs are standardized by statistics of the training samples",
    "data={name: table.csv}": "the scales, categories and classes of the table",
    "data={name: quadratics}": "the test samples",
}


@for_each(setting=VOIDING)
def test_what_voids_the_claim_is_refused_with_a_budget(private: Command, setting: str) -> None:
    if "noise" not in setting:
        refused = private("simulate", "-s", setting)
        assert refused.code == 2
        assert f"epsilon would not hold, since {VOIDING[setting]}" in refused.err.splitlines()[-1]
    stated = private("simulate", "--json", "-s", "rounds=1", *NO_BUDGET, "-s", setting).json["methods"][0]["privacy"]
    assert stated["epsilon"] is stated["delta"] is stated["epsilon_all_seeds"] is None
    assert stated["voided_by"][0].startswith(VOIDING[setting])


REFUSED = {
    "algorithm.noise=1": "found epsilon and noise",
    "algorithm.epsilon=null": "found neither epsilon nor noise",
    "algorithm.epsilon=0.00001": "required: at least",
    "algorithm.clip=null": "found clip: null",
    "algorithm.compression=bf16": "compression",
    "algorithm={name: diff2, epsilon: 1, difference_clip: null}": "found difference_clip: null",
    "algorithm={name: diff2, noise: 1, calibration: authors}": "authors without epsilon",
    "algorithm={name: consensus-control, target: 1, of: {name: dp-sgd, noise: 1}}": "dp-sgd",
    "model=private_code:normalized": "found BatchNorm2d",
    "model=private_code:branching": "torch.func cannot compute",
    "data={name: 'private_code:stream'}": "found a stream",
    "precision=bf16": "does not support mixed precision",
    "transport.survive=true": "dp-sgd needs every node",
}


@for_each(setting=REFUSED)
def test_what_is_refused(private: Command, setting: str) -> None:
    result = private("check", "-s", setting)
    assert result.code == 2
    assert REFUSED[setting] in result.err.splitlines()[-1]


def test_with_statistics_of_test_images_no_training_image_changes_another() -> None:
    raw = read_digits(0.2)
    other = replace(raw, train_images=raw.train_images.index_fill(0, torch.tensor(0), 255))
    for by in ("training", "test"):
        first, second = (standardize_images(each, torch.float32, by).tensors[0][1:] for each in (raw, other))
        assert torch.equal(first, second) == (by == "test")
