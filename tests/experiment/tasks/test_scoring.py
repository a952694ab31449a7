"""Losses, models and metrics of the user's own, from the experiment to the scores."""

import math
import warnings
from pathlib import Path

import pytest
import torch

from decentral.config.loading import load_experiment
from decentral.errors import ConfigError, Notice
from decentral.experiment.tasks.scoring import score
from decentral.experiment.tasks.task import Task, build_task
from tests.support.own_modules import forget_modules_of

OWN = """\
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from decentral.data.dataset import Data

x = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
images = x.reshape(60, 1, 2, 2)

def load(ignored=-100, loss="plain", every=3):
    y = (x[:, 0] > 0).long()
    y[::every] = ignored
    losses = {
        "plain": cross_entropy,
        "own": lambda outputs, targets: cross_entropy(outputs, targets, ignore_index=ignored),
        "pair": lambda outputs, targets: cross_entropy(outputs[0], targets) + cross_entropy(outputs[1], targets),
        "counts all": lambda outputs, targets: (outputs[:, 0] - targets).square().mean(),
    }
    return Data(x[:40], y[:40], x[40:], y[40:], losses[loss], classes=2, ignored=ignored)

def masks(ignored=255, channels_last=False):
    y = (images[:, 0] > 0).long()
    y[:, 0] = ignored
    if not channels_last:
        return images[:40], y[:40], images[40:], y[40:]
    loss = lambda outputs, targets: cross_entropy(outputs.movedim(-1, 1), targets, ignore_index=ignored)
    return Data(images[:40], y[:40], images[40:], y[40:], loss, classes=2)

def numbers():
    return x[:40], x[:40, 0], x[40:], x[40:, 0]

class Model(nn.Module):
    def __init__(self, kind, outputs):
        super().__init__()
        self.kind, self.first, self.second = kind, nn.Linear(4, outputs), nn.Linear(4, outputs)

    def forward(self, x):
        if self.kind == "tensor" or (self.kind == "auxiliary" and not self.training):
            return self.first(x)
        if self.kind == "dict":
            return {"second": self.second(x), "logits": self.first(x)}
        return self.first(x), self.second(x)

def build(kind="tensor", outputs=2):
    return Model(kind, outputs)

class Pixels(nn.Conv2d):
    def forward(self, x):
        outputs = super().forward(x)
        return outputs.movedim(1, -1) if self.last else {"out": outputs}

def segment(last=False):
    model = Pixels(1, 2, 1)
    model.last = last
    return model

def error(outputs, targets, scale=1):
    return scale * (outputs.argmax(1) != targets).float().mean()

def distance(outputs, targets):
    assert outputs.shape == targets.shape
    return float((outputs - targets).abs().mean())

def rows(outputs, targets):
    return outputs

def picky(outputs, targets):
    if outputs.isnan().any():
        raise ValueError("Input contains NaN")
    return 1
"""
RUN = "{nodes: 2, rounds: 1, batch_size: 4, data: own:load, model: own:build, algorithm: dsgd, topology: ring}"


def build(folder: Path, *overrides: str) -> Task:
    (folder / "own.py").write_text(OWN)
    (folder / "run.yaml").write_text(RUN)
    with forget_modules_of(folder), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return build_task(load_experiment(folder / "run.yaml", overrides).experiment, 0)


@pytest.mark.parametrize("changes", [(), ("data.ignored=9",), ("data.ignored=9", "data.loss=own")])
def test_ignored_targets_change_no_score(tmp_path: Path, changes: tuple[str, ...]) -> None:
    task = build(tmp_path, *changes, "metric=own:error")
    inputs, targets = task.data.tensors[2:]
    counted = targets != task.data.ignored
    outputs = task.initial_model(inputs[counted])
    expected = torch.nn.functional.cross_entropy(outputs, targets[counted]).item()
    accuracy = (outputs.argmax(1) == targets[counted]).double().mean().item()

    found = score(task.build_module(), task.data, task.metric)

    assert found.loss == pytest.approx(expected)
    assert (found.accuracy, found.metric) == pytest.approx((accuracy, 1 - accuracy))
    assert len(found.predictions) == int(counted.sum()) < len(targets)


@pytest.mark.parametrize(
    ("data", "model"),
    [("own:masks", "own:segment"), ("{name: own:masks, channels_last: true}", "{name: own:segment, last: true}")],
)
def test_pixels_without_a_class_are_ignored(tmp_path: Path, data: str, model: str) -> None:
    """255 marks them in Cityscapes and VOC. As a class, it would be out of bounds, or make 256 classes of two."""
    task = build(tmp_path, f"data={data}", f"model={model}", "metric=own:error")
    assert (task.data.classes, task.data.ignored) == (2, 255)
    found = score(task.build_module(), task.data, task.metric)
    assert len(found.predictions) == 20 * 2
    assert found.metric == pytest.approx(1 - found.accuracy)
    assert math.isfinite(task.build_objective(0).gradient(task.initial_vector()).loss)


@pytest.mark.parametrize("kind", ["tensor", "dict", "tuple", "auxiliary"])
def test_models_may_return_several_outputs(tmp_path: Path, kind: str) -> None:
    """`auxiliary` returns a tuple in training only, as Inception does."""
    alone, several = (build(tmp_path, f"model={{name: own:build, kind: {each}}}") for each in ("tensor", kind))
    assert score(several.build_module(), several.data)[:2] == score(alone.build_module(), alone.data)[:2]
    gradients = [task.build_objective(0).gradient(task.initial_vector()).gradient for task in (alone, several)]
    assert torch.equal(*gradients)


def test_a_loss_of_ones_own_gets_all_outputs(tmp_path: Path) -> None:
    changes = "model={name: own:build, kind: tuple}", "data.loss=pair", "data.every=100"
    task = build(tmp_path, *changes)
    gradient = task.build_objective(0).gradient(task.initial_vector()).gradient
    assert all(block.of(gradient).any() for block in task.layout)


def test_numbers_are_compared_in_the_shape_of_the_targets(tmp_path: Path) -> None:
    task = build(
        tmp_path,
        "data=own:numbers",
        "model={name: own:build, outputs: 1, kind: dict}",
        "metric={name: own:distance, better: lower}",
    )
    inputs, targets = task.data.tensors[2:]
    expected = (task.initial_model(inputs)["logits"][:, 0] - targets).abs().mean().item()
    assert score(task.build_module(), task.data, task.metric).metric == pytest.approx(expected)


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ("data.loss=counts all", "loss of data own:load does not exclude targets -100, which must be ignored"),
        ("data.every=1", "returned train_targets that are all -100, which is ignored"),
        (
            "metric={name: own:rows, better: lower}",
            r"own:rows returned a tensor of shape \(14, 2\); required: one number",
        ),
        ("metric={name: own:distance, better: lower}", "own:distance failed: own.py:.* AssertionError"),
        ("metric={name: own:error, scal: 2}", "unknown key; did you mean 'scale'"),
        ("metric={name: own:eror, better: lower}", "no function 'eror'; did you mean 'error'"),
    ],
)
def test_what_cannot_be_scored_is_refused(tmp_path: Path, change: str, told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        build(tmp_path, change)


def test_a_metric_that_refuses_a_diverged_model_has_no_value(tmp_path: Path) -> None:
    """Libraries refuse NaN, and their error would hide the message that names the diverged node."""
    task = build(tmp_path, "metric={name: own:picky, better: lower}")
    module = task.build_module()
    assert score(module, task.data, task.metric).metric == 1
    torch.nn.init.constant_(module.first.weight, math.nan)
    with pytest.warns(UserWarning, match="ValueError: Input contains NaN; this score is recorded as null"):
        assert math.isnan(score(module, task.data, task.metric).metric)


def test_the_choice_among_outputs_is_told(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(OWN)
    (tmp_path / "run.yaml").write_text(RUN)
    experiment = load_experiment(tmp_path / "run.yaml", ["model={name: own:build, kind: tuple}"]).experiment
    told = r"returns a tuple of \(2, 2\), \(2, 2\): scores are computed from the first output that fits the targets"
    with forget_modules_of(tmp_path), pytest.warns(Notice, match=told):
        build_task(experiment, 0)
