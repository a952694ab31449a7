"""Whole runs of nodes with different models: resumed, scored, read from Python, and with the user's own code."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch

import decentral
from decentral.algorithms import SEPARATE_MODELS_METHODS
from decentral.config import Transport
from decentral.errors import ConfigError
from decentral.experiment.tasks.task import build_task
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.contract.distillation_cases import FEDDF, TRUST
from tests.experiment.checkpoint.runs import Place, assert_same, metrics, models
from tests.experiment.notices import TARGETS, ignore
from tests.support.own_modules import forget_modules_of

METHODS = {"trust-distillation": TRUST | {"trust": "static"}, "feddf": FEDDF, "alone": "alone"}
MIXED: dict[str, Any] = {"unlabeled": 40, "model": ["linear", "mlp", "linear"], "algorithm": TRUST}
OWN = """\
import torch
from torch import nn

class Mapped(nn.Linear):
    def __init__(self):
        super().__init__(64, 10)

    def forward(self, x):
        return {"features": x, "logits": super().forward(x.flatten(1))}

class Stored(torch.utils.data.Dataset):
    classes = list("0123456789")

    def __len__(self):
        return 100

    def __getitem__(self, i):
        return 4 * torch.eye(64)[i % 10], i % 10

class Stream(torch.utils.data.IterableDataset):
    classes = list("0123456789")

    def __iter__(self):
        return (Stored()[i] for i in range(100))

def stored():
    return Stored(), Stored()

def stream():
    return Stream(), Stored()

def hits(outputs, targets):
    return (outputs.argmax(-1) == targets).double().mean().item()
"""


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    (tmp_path / "distilled.py").write_text(OWN)
    with forget_modules_of(tmp_path):
        yield Place(tmp_path, **MIXED)


@pytest.mark.parametrize("name", SEPARATE_MODELS_METHODS)
@pytest.mark.long_except(every=3)
def test_a_resumed_run_is_the_one_that_never_stopped(name: str, place: Place) -> None:
    place.changes |= {
        "algorithm": METHODS[name],
        "evaluate_every": 14,
        "model": ["distilled:Mapped", "resumed_code:dropout", "resumed_code:normed"],
    }
    place.simulate("stopped", rounds=7)
    with pytest.raises(ConfigError, match="cannot change"):
        place.simulate("stopped", resume="", model=place.changes["model"][::-1])
    assert_same(place.simulate("stopped", resume=""), place.simulate("whole"))


@pytest.mark.long
def test_ranks_resume_a_simulated_run(place: Place) -> None:
    place.simulate("stopped", rounds=7)
    assert_same(place.on_ranks("stopped", resume=""), place.simulate("whole"))


def test_scores_are_means_over_the_models_that_python_returns(place: Place) -> None:
    result = decentral.RunResult(
        place.simulate("run", metric={"name": "distilled:hits", "better": "higher"}, evaluate_every=14, checkpoint={})
    )
    *_, inputs, targets = build_task(place.experiment(), 0).data.tensors
    predictions = torch.stack([result.model(node)(inputs).argmax(-1) for node in range(3)])
    accuracies, last = (predictions == targets).double().mean(1), result.evaluations[-1]
    assert last.node_accuracy == pytest.approx(accuracies.tolist())
    assert [last.accuracy, last.metric] == pytest.approx([accuracies.mean().item()] * 2)
    outvoted = sum(len({*votes}) - 1 for votes in predictions.T.tolist())
    assert last.disagreement == pytest.approx(outvoted / predictions.numel())
    assert "consensus_distance" not in result.curves
    assert torch.equal(result.model("best")(inputs).argmax(-1), predictions[accuracies.argmax()])
    with pytest.raises(ConfigError, match="have no average"):
        result.model()


def test_a_list_is_dealt_to_consecutive_nodes_and_equal_entries_are_one_model(place: Place) -> None:
    assert [group.nodes for group in build_task(place.experiment(nodes=6), 0).groups] == [(2, 3), (0, 1, 4, 5)]
    place.changes["rounds"] = 2
    listed = place.simulate("listed", algorithm="dsgd", model=["mlp", {"name": "mlp", "hidden": [64]}, "mlp"])
    assert_same(listed, place.simulate("one", algorithm="dsgd", model="mlp"))


TEXT = {
    "data": {"name": "pydoc-topics", "context": 8, "test_fraction": 0.01},
    "partition": "iid",
    "model": [{"name": name, "width": 8} for name in ("gru", "gpt", "gru")],
}


@pytest.mark.long
@pytest.mark.parametrize(
    "changes",
    [
        TEXT,
        {"data": "distilled:stored", "partition": "iid", "test_may_have": ["training-samples"]},
        {"precision": "bf16"},
        {"shift": {"name": "images", "rotation": 20, "test": True}},
    ],
)
@ignore(TARGETS)
def test_other_kinds_of_samples_are_distilled(changes: dict[str, Any], place: Place) -> None:
    place.changes |= changes | {"evaluate_every": 14, "checkpoint": {}}
    for method, without in ((TRUST, {"strength": 0}), (FEDDF, {"steps": 0})):
        taught = place.simulate(f"{method['name']}", algorithm=method)
        plain = place.simulate(f"{method['name']}-plain", algorithm=method | without)
        assert not {*models(taught)} & {*models(plain)}
        assert metrics(taught)[-1]["test_loss"] < metrics(taught)[0]["test_loss"]


@ignore(TARGETS)
def test_a_stream_and_a_method_of_the_users_own_are_refused(place: Place) -> None:
    with pytest.raises(ConfigError, match="the data is a stream"):
        place.simulate("run", data="distilled:stream", partition="iid", test_may_have=["training-samples"])
    with pytest.raises(ConfigError, match="since it is a custom method"):
        place.simulate("run", algorithm="resumed_code:Remembering")


@pytest.mark.parametrize("name", ["trust-distillation", "feddf"])
def test_wrap_refuses_distillation(name: str) -> None:
    model = torch.nn.Linear(2, 2)
    with closing(Session(World.single_rank(Transport()))) as session, pytest.raises(ConfigError, match="samples"):
        session.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1), algorithm=name)
