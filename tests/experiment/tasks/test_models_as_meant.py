"""A user's model trains in training mode, and never gets more samples at once than fit."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.errors import Notice
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import run_rank, simulate
from decentral.experiment.scoring.data_distribution import compute_initial_heterogeneity
from decentral.experiment.scoring.gradient_noise import estimate_gradient_noise
from decentral.experiment.tasks import pass_size
from decentral.experiment.tasks.models import _set_training_mode
from decentral.experiment.tasks.pass_size import choose_pass_size
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.notices import LONG_CURRICULUM, OF_SOME_METHODS, TARGETS, ignore
from tests.experiment.preparation.local_settings.methods import SIMULATED, choose_settings
from tests.experiment.tasks import watched_model
from tests.experiment.tasks.watched_model import PASSES, prepare
from tests.support.combinations import for_each

pytestmark = ignore(TARGETS)


WITH_FURTHER_PASSES = ["mime", "curriculum", "feddf", "diff2"]
"""One method for each kind of work on many samples; the long test has all methods."""


@pytest.fixture
def large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the small model count as one that needs much memory."""
    monkeypatch.setattr(pass_size, "MAX_BYTES", 0)


@pytest.mark.usefixtures("large")
@pytest.mark.parametrize(
    "names", [WITH_FURTHER_PASSES, pytest.param(SIMULATED, marks=pytest.mark.long)], ids=["some", "all"]
)
@ignore(*OF_SOME_METHODS, "trust-distillation learns from other nodes from round 5 on")
def test_every_method_trains_with_dropout_and_keeps_to_the_batch_size(names: list[str], tmp_path: Path) -> None:
    """A model from `from_pretrained` comes in evaluation mode, without dropout."""
    for name in names:
        PASSES.clear()
        settings = choose_settings(name)
        settings |= {"unlabeled": 8} if "unlabeled" in settings else {}
        ready = prepare(tmp_path, **settings, data={"name": f"{watched_model.__name__}:load", "samples": 40})
        assert max(samples for samples, _, _ in PASSES) <= 4, name
        PASSES.clear()
        simulate(ready, lambda _: None)
        assert max(samples for samples, _, _ in PASSES) <= 4, name
        assert {has_dropout for _, has_gradient, has_dropout in PASSES if has_gradient} == {True}, name


def test_ddp_trains_with_dropout(tmp_path: Path) -> None:
    ready = prepare(tmp_path, algorithm="ddp", nodes=1, topology="complete", diagnostics=[])
    PASSES.clear()
    on_ranks(1, lambda world: run_rank(world, ready, epoch=1, run=7, observe=lambda _: None))
    assert {has_dropout for _, has_gradient, has_dropout in PASSES if has_gradient} == {True}


@pytest.mark.long
@ignore(LONG_CURRICULUM)
def test_diagnostics_keep_to_the_batch_size_with_the_same_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {
        "diagnostics": ["gradients", "sharpness"],
        "metric": {"name": f"{watched_model.__name__}:metric", "better": "higher"},
        "order": "curriculum",
    }
    results = []
    for limit, largest in ((pass_size.MAX_BYTES, 64), (0, 4)):
        monkeypatch.setattr(pass_size, "MAX_BYTES", limit)
        PASSES.clear()
        rows: list[Evaluation] = []
        ready = prepare(tmp_path, rounds=1, nodes=3, **settings)
        simulate(ready, rows.append)
        measured = rows[-1].model_dump(include={"test_loss", "metric", "heterogeneity", "hessian_trace"})
        results.append([*measured.values(), *compute_initial_heterogeneity(ready.task)])
        estimate_gradient_noise(ready.task)
        assert max(samples for samples, _, _ in PASSES) == largest
    assert results[1] == pytest.approx(results[0], rel=1e-4)


class Limited(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        assert len(inputs) <= 8
        return super().forward(inputs)


class Wide(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs.repeat(1, 1 << 21)[:, :4])  # large only within, and in no layer


@for_each(
    case=[
        (nn.Linear, 1, 256),
        (nn.Linear, 64, 512),
        (nn.Linear, 600, 600),
        (Limited, 8, 8),
        (Wide, 2, 2),
    ]
)
def test_only_a_small_model_takes_several_batches_at_once(case: tuple[type[nn.Linear], int, int]) -> None:
    kind, batch_size, expected = case
    assert choose_pass_size(kind(4, 2), torch.ones(1, 4), batch_size) == expected


class Pretrained(nn.Sequential):
    from_pretrained = None


class FreezesItsNorm(nn.Sequential):
    def train(self, mode: bool = True) -> Any:
        super().train(mode)
        self[0].eval()


def list_modes(model: nn.Module) -> list[bool]:
    _set_training_mode(model, "own:build")
    return [layer.training for layer in model.modules() if isinstance(layer, nn.BatchNorm1d | nn.Dropout)]


def test_only_parts_that_are_frozen_on_purpose_stay_in_evaluation_mode() -> None:
    def layers() -> list[nn.Module]:
        return [nn.BatchNorm1d(2), nn.Dropout()]

    assert list_modes(nn.Sequential(*layers()).eval()) == [True, True]
    assert list_modes(nn.Sequential(nn.BatchNorm1d(2).eval(), nn.Dropout())) == [False, True]
    assert list_modes(FreezesItsNorm(*layers())) == [False, True]
    assert list_modes(nn.Sequential(Pretrained(*layers()).eval(), nn.Dropout())) == [True, True, True]
    assert list_modes(nn.Sequential(Pretrained(*layers()).eval().requires_grad_(False))) == [False, False]
    with pytest.warns(Notice, match="submodule `0` is in evaluation mode"):
        assert list_modes(nn.Sequential(nn.Sequential(*layers()).eval(), nn.Dropout())) == [False, False, True]
