"""Quasi-global methods take their options from the user's optimizer, in experiments and in `wrap`."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import decentral
from decentral.errors import ConfigError, Notice
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from tests.algorithms.laws.methods import NODES, build_settings, prepare_run
from tests.integrations.loop.every_method import Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS

Options = dict[str, Any]
Train = Callable[[Options, str, Options], Tensor]
MOMENTUM, ADAM = {"name": "qg-dsgdm"}, {"name": "qg-dadam"}
STEPS = 4


def train_in_experiment(algorithm: Options, kind: str, options: Options) -> Tensor:
    optimizer = {"name": f"torch.optim.{kind}", "lr": 0.02, "weight_decay": 0.1, **options}
    settings = build_settings(
        algorithm["name"], algorithm=algorithm, optimizer=optimizer, topology="path", rounds=STEPS
    )
    modules = simulate(prepare_run(settings), lambda *_: None)
    return torch.stack([flat_parameters(modules[node]) for node in range(NODES)])


def train_in_own_loop(algorithm: Options, kind: str, options: Options, **of_bias: Any) -> Tensor:
    def work(session: Session) -> Tensor:
        model = nn.Linear(12, 4)
        nn.init.zeros_(model.weight)
        nn.init.zeros_(model.bias)
        groups: list[Options] = [{"params": [model.weight]}, {"params": [model.bias], "weight_decay": 0.0, **of_bias}]
        optimizer = getattr(torch.optim, kind)(groups, lr=0.02, weight_decay=0.1, **options)
        wrapped, optimizer = session.wrap(model, optimizer, algorithm=algorithm, topology="path")
        return Loop(wrapped, optimizer, session.find_wrapped(wrapped)).train(range(STEPS))

    return torch.stack(in_sessions(work))


both_ways = pytest.mark.parametrize("train", [train_in_experiment, train_in_own_loop])


@pytest.mark.diagonal
@both_ways
@pytest.mark.parametrize("nesterov", [False, True])
def test_sgd_sets_momentum_and_nesterov(train: Train, nesterov: bool) -> None:
    options = {"momentum": 0.7, "nesterov": nesterov}
    with pytest.warns(
        Notice, match=f"updates the weights by its own rule; from your SGD it takes momentum=0.7, nesterov={nesterov}"
    ):
        by_sgd = train(MOMENTUM, "SGD", options)
    assert torch.equal(by_sgd, train(MOMENTUM | options, "SGD", {}))


@both_ways
def test_adam_sets_the_decays_and_epsilon(train: Train) -> None:
    options = {"betas": [0.8, 0.95], "eps": 1e-4}
    by_adam = train(ADAM, "Adam", options)
    assert torch.equal(by_adam, train(ADAM | {"beta1": 0.8, "beta2": 0.95, "epsilon": 1e-4}, "SGD", {}))
    by_adamw = train(ADAM, "AdamW", options)
    assert not torch.equal(by_adam, by_adamw)
    assert torch.equal(by_adamw, train(ADAM, "Adam", options | {"decoupled_weight_decay": True}))


def test_the_default_adam_learns_where_the_papers_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With an ordinary recipe for AdamW, the paper's variant stays near the loss of chance, here 2.3."""
    monkeypatch.chdir(tmp_path)

    def train(lr: float, **options: str) -> float:
        task = {"data": "digits", "model": {"name": "mlp", "hidden": [32]}, "batch_size": 16, "max_grad_norm": 1.0}
        run = {"nodes": 2, "topology": "ring", "rounds": 100, "evaluate_every": 100, "diagnostics": []}
        optimizer = {"name": "adamw", "lr": lr, "betas": [0.9, 0.95]}
        return decentral.simulate(task | run, optimizer=optimizer, algorithm=ADAM | options).curves["test_loss"][-1]

    assert train(0.01, variant="paper") > 2
    assert train(0.003) < 0.4


@both_ways
@pytest.mark.parametrize(
    ("algorithm", "kind", "options", "message"),
    [
        (MOMENTUM | {"momentum": 0.5}, "SGD", {"momentum": 0.7}, "momentum=0.7 in the optimizer, and 0.5"),
        (MOMENTUM | {"nesterov": False}, "SGD", {"momentum": 0.7, "nesterov": True}, "nesterov=True in the optimizer"),
        (MOMENTUM, "SGD", {"momentum": 0.7, "dampening": 0.1}, "found dampening=0.1"),
        (MOMENTUM, "SGD", {"maximize": True}, "found maximize=True"),
        (MOMENTUM, "Adam", {}, "qg-dadam for Adam"),
        (ADAM | {"beta2": 0.9}, "AdamW", {}, "beta2=0.999 in the optimizer, and 0.9"),
        (ADAM, "Adam", {"amsgrad": True}, "found amsgrad=True"),
        (ADAM, "SGD", {"momentum": 0.7}, "qg-dsgdm for SGD"),
        (ADAM, "NAdam", {}, "NAdam"),
    ],
)
def test_what_would_be_ignored_is_refused(
    train: Train, algorithm: Options, kind: str, options: Options, message: str
) -> None:
    with pytest.raises(ConfigError, match=message) as refusal:
        train(algorithm, kind, options)
    assert len(str(refusal.value).splitlines()) == 1


@pytest.mark.parametrize(
    ("algorithm", "kind", "options", "of_bias"),
    [
        (MOMENTUM, "SGD", {"momentum": 0.7}, {"momentum": 0.5}),
        (MOMENTUM, "SGD", {}, {"momentum": 0.5}),
        (ADAM, "AdamW", {}, {"betas": (0.5, 0.9)}),
    ],
)
def test_groups_that_differ_are_refused(algorithm: Options, kind: str, options: Options, of_bias: Options) -> None:
    with pytest.raises(ConfigError, match="needs the same settings in all groups") as refusal:
        train_in_own_loop(algorithm, kind, options, **of_bias)
    assert len(str(refusal.value).splitlines()) == 1
