"""A notice names the decay of a token method if that leaves a run too little of its learning rate."""

import warnings
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
import torch

from decentral.config import Transport
from decentral.config.registry import METHODS, class_of
from decentral.experiment.run import simulate
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.laws.methods import build_settings, prepare_run
from tests.cli.conftest import Command
from tests.cli.conftest import decentral as decentral

DECAYING = [
    name
    for name in METHODS
    if class_of(name).passes_tokens and "decay" in {field.name for field in fields(class_of(name))}
]


def list_notices(action: Callable[[], object]) -> list[str]:
    """Return the notices about a decay that an action issues."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        action()
    return [str(warning.message) for warning in caught if str(warning.message).startswith("`decay: ")]


def describe_run(name: str, lr: float, **options: Any) -> dict[str, Any]:
    """Return an experiment of 150 visits."""
    algorithm = {"name": name, "visits": 30, **options}
    model = {"name": "mlp", "hidden": [64]}
    return build_settings(name, nodes=4, rounds=5, model=model, algorithm=algorithm, optimizer={"lr": lr})


each_setting = pytest.mark.parametrize(
    ("lr", "options", "is_starved"),
    [
        (0.1, {"decay": 0.9}, True),
        (0.1, {"decay": 1}, True),
        (0.1, {"decay": 0}, False),
        (0.5, {"decay": 0.5}, False),
        (0.1, {"decay": 0.5, "every": 5}, False),
        (0.1, {"decay": 0.5, "step_by": "heavy-ball"}, False),
        (0.002, {"decay": 0.9, "step_by": "adam"}, True),
        (0.02, {"decay": 0.5, "step_by": "adam"}, False),
    ],
    ids=str,
)


@pytest.mark.parametrize("name", DECAYING)
@each_setting
@pytest.mark.diagonal
def test_the_notice_goes_by_rate_decay_and_kind_of_step(
    name: str, lr: float, options: dict[str, Any], is_starved: bool
) -> None:
    assert len(list_notices(lambda: prepare_run(describe_run(name, lr, **options)))) == is_starved


@pytest.mark.parametrize("name", DECAYING)
@each_setting
@pytest.mark.long
def test_the_notice_tells_starved_runs_from_others(
    name: str, lr: float, options: dict[str, Any], is_starved: bool
) -> None:
    """sa-srrw reached 32 % by its default decay, and 92 % without, and nothing said why."""
    runs, evaluations = [], []
    notices = list_notices(lambda: runs.append(prepare_run(describe_run(name, lr, **options))))
    simulate(runs[0], evaluations.append)

    assert len(notices) == is_starved
    assert (evaluations[-1].accuracy < 0.7) == is_starved


def test_a_small_rate_is_not_blamed_on_a_mild_decay() -> None:
    assert not list_notices(lambda: prepare_run(describe_run("sa-srrw", 0.001, decay=0.1)))


@pytest.mark.parametrize("command", ["check", "simulate", "speedup --simulated"])
@pytest.mark.long_except("check", "simulate")
def test_commands_print_the_notice_once(decentral: Command, tmp_path: Path, command: str) -> None:
    (tmp_path / "walk.yaml").write_text(str(describe_run("sa-srrw", 0.1) | {"baselines": []}))
    done = decentral(*command.split(), "walk.yaml")

    assert done.code == 0, done.err
    notice = "`decay: 0.9` shrinks the learning rate of sa-srrw so fast that 5 rounds amount to only 6 steps"
    assert done.err.count(notice) == 1


@pytest.mark.parametrize(("lr", "is_starved"), [(0.1, True), (1.0, False)])
def test_wrap_gives_the_notice_by_the_rate_after_the_warm_up(lr: float, is_starved: bool) -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    torch.optim.lr_scheduler.LinearLR(optimizer, start_factor=0.01)
    session = Session(World.single_rank(Transport()))
    try:
        notices = list_notices(lambda: session.wrap(model, optimizer, algorithm="sa-srrw"))
    finally:
        session.close()
    assert len(notices) == is_starved
