"""Class weights and ignored targets count wherever samples are taken one by one, or in parts."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decentral.algorithms.private.clipped_sum import ClippedSum
from decentral.algorithms.private.random_source import RandomSource
from decentral.data.dataset import Data
from decentral.data.outputs import PredictionFormat
from decentral.data.pacing import SampleLosses
from decentral.experiment.preparation.prepared_run import PreparedRun
from decentral.experiment.run import simulate
from decentral.experiment.scoring.diagnostics import compute_gradient
from decentral.experiment.tasks.loss_weights import find_class_weights
from decentral.experiment.tasks.objective import flat_parameters
from decentral.experiment.tasks.scoring import score
from decentral.experiment.tasks.task import Task
from decentral.interface.peer import FullGradient
from decentral.optim.sample_gradients import sum_sample_gradients
from tests.experiment.tasks.watched_model import prepare
from tests.support.combinations import for_each

WEIGHTS = torch.tensor([1.0, 19.0, 0.5])


def weigh_by_hand(outputs: Tensor, targets: Tensor) -> Tensor:
    weights = WEIGHTS[targets]
    return (weights * cross_entropy(outputs, targets, reduction="none")).sum() / weights.sum()


LOSSES: dict[str, Any] = {
    "module": nn.CrossEntropyLoss(WEIGHTS),
    "smoothed": nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.1),
    "function": partial(cross_entropy, weight=WEIGHTS),
    "by hand": weigh_by_hand,
    "plain mean": lambda outputs, targets: cross_entropy(outputs, targets, WEIGHTS, reduction="none").mean(),
    "ignored class": nn.CrossEntropyLoss(ignore_index=0),
    "ignored by a function": lambda outputs, targets: cross_entropy(outputs, targets, WEIGHTS, ignore_index=1),
    "padded": cross_entropy,
    "no mean": lambda outputs, targets: cross_entropy(outputs, targets).sqrt(),
}


def load(loss: str) -> Data:
    generator = torch.Generator().manual_seed(0)
    shape = (32, 5) if loss == "padded" else (32,)
    targets = torch.randint(3, shape, generator=generator)
    if loss == "padded":
        targets[torch.arange(5) >= torch.arange(32)[:, None] % 6] = -100
    inputs = torch.randn(32, 4, *shape[1:], generator=generator)
    return Data(inputs[:24], targets[:24], inputs[24:], targets[24:], loss=LOSSES[loss], classes=3)


def build_for_sequences() -> nn.Module:
    return nn.Conv1d(4, 3, 1)


def prepare_loss(folder: Path, loss: str, **settings: Any) -> PreparedRun:
    model = f"{__name__}:build_for_sequences" if loss == "padded" else "linear"
    data = {"name": f"{__name__}:load", "loss": loss}
    return prepare(folder, **{"data": data, "model": model, "nodes": 2, "topology": "complete"} | settings)


def test_all_parts_add_up_to_the_loss_of_the_batch(tmp_path: Path) -> None:
    """The weighted mean of one sample cancels its weight, so parts cannot be weighted by their number of samples."""
    for name in [*LOSSES][:-1]:
        task = replace(prepare_loss(tmp_path, name).task, pass_size=2)
        objective, x, (inputs, targets) = task.build_objective(0), task.initial_vector(), task.samples(0)
        module, loss = task.build_module(), task.data.loss
        expected_loss = LOSSES[name](module(inputs), targets)
        expected = torch.cat([g.flatten() for g in torch.autograd.grad(expected_loss, [*module.parameters()])])
        gradients = [
            FullGradient(x).compute(objective).gradient,
            compute_gradient(module, loss, inputs, targets, 2),
            sum_sample_gradients(module, loss, inputs, targets)[0] / len(inputs),
            ClippedSum(x, None, 1.0, RandomSource(b"test"), is_private=False).compute(objective) / len(inputs),
        ]
        torch.testing.assert_close(gradients, [expected] * 4, msg=lambda text, name=name: f"{name}: {text}")
        torch.testing.assert_close(SampleLosses(x).compute(objective).mean(), expected_loss)
        test_loss = LOSSES[name](module(task.data.test_inputs), task.data.test_targets).item()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("decentral.experiment.tasks.scoring.MAX_JOINED_BYTES", 0)
            assert score(module, task.data, None, 2).loss == pytest.approx(test_loss, rel=1e-5)


def test_a_loss_may_refuse_a_probe_but_an_error_of_the_prober_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_single_samples(outputs: Tensor, targets: Tensor) -> Tensor:
        assert len(targets) > 1
        return weigh_by_hand(outputs, targets)

    module = nn.Linear(4, 3)
    data = load("by hand")
    assert find_class_weights(module, data) is not None
    assert find_class_weights(module, replace(data, loss=refuse_single_samples)) is None
    monkeypatch.delattr(PredictionFormat, "find")
    with pytest.raises(AttributeError, match="find"):
        find_class_weights(module, data)


@for_each(options=[{"name": "dp-sgd"}, {"name": "diff2", "difference_clip": None}])
def test_without_noise_a_private_method_trains_as_all_reduce(options: dict[str, Any], tmp_path: Path) -> None:
    algorithms = options | {"noise": 0, "clip": None}, "allreduce"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("decentral.experiment.tasks.task._report_small_nodes", lambda *_: None)
        runs = [
            prepare_loss(tmp_path, "module", algorithm=algorithm, batch_size=12, rounds=2, diagnostics=[])
            for algorithm in algorithms
        ]
    torch.testing.assert_close(*(flat_parameters(simulate(run, lambda _: None)[0]) for run in runs))


def sum_clipped(task: Task, chosen: slice) -> Tensor:
    alone = replace(task, shards=(task.shards[0][chosen],))
    return ClippedSum(task.initial_vector(), 1e-3, 1.0, RandomSource(b"test")).compute(alone.build_objective(0))


def test_a_weighted_sample_moves_the_sum_by_at_most_the_radius_and_keeps_its_weight(tmp_path: Path) -> None:
    """Its term must not depend on the other samples, as it would by their mean weight."""
    task = prepare_loss(tmp_path, "module").task
    terms = torch.stack([sum_clipped(task, slice(k, k + 1)) for k in range(8)])
    torch.testing.assert_close(terms.sum(0), sum_clipped(task, slice(8)), atol=1e-9, rtol=1e-5)
    weights = WEIGHTS[task.samples(0)[1][:8]]
    assert len(weights.unique()) == 3
    torch.testing.assert_close(terms.norm(dim=1), 1e-3 * weights / 19, atol=0, rtol=1e-5)


@pytest.mark.filterwarnings("error:dp-sgd trains on")
def test_only_a_loss_without_terms_of_single_samples_is_warned_of(tmp_path: Path) -> None:
    private = {"name": "dp-sgd", "noise": 1}
    for name in [*LOSSES][:-1]:
        prepare_loss(tmp_path, name, algorithm=private)
    with pytest.warns(UserWarning, match="the batch loss is neither their mean"):
        prepare_loss(tmp_path, "no mean", algorithm=private)
