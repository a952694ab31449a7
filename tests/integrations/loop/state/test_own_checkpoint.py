"""A script resumes from its own checkpoint of weights and optimizer, and gives `optimizer.steps` the saved step.

A script that begins at step 0 again would repeat its warm-up and overwrite its checkpoint.
"""

from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from decentral.config.registry import METHODS
from decentral.errors import ConfigError, Notice
from decentral.integrations.loop.session import Session
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.every_method import in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS

pytestmark = [IGNORE_NOTICES_OF_METHODS, pytest.mark.filterwarnings("ignore:ranks have different weights")]

SAVED_STEP = 80
LAST_STEP = 85
SAVED_WEIGHT = 50.0
"""A few steps move the weights little, and no others are near."""


def compute_gradient(model: nn.Module, factor: float) -> None:
    model.zero_grad()
    (model(torch.ones(3)) * factor).backward()


def train(model: nn.Module, optimizer: Any, steps: int, factor: float = 1.0, **keywords: Any) -> list[int]:
    """Train in a loop of `optimizer.steps`, and return what it has yielded."""
    taken = []
    for step in optimizer.steps(steps, **keywords):
        optimizer.step(partial(compute_gradient, model, factor))
        taken.append(step)
    return taken


def check_resumes(arguments: dict[str, Any], starts: list[int], **transport: Any) -> None:
    """Train a node for each of `starts`; those with the saved step have the saved weights too."""

    def work(session: Session) -> tuple[list[int], Tensor]:
        start = starts[session.world.rank]
        model = nn.Linear(3, 1, bias=False)
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.01), **arguments)
        if start == SAVED_STEP:
            model.load_state_dict({"weight": torch.full((1, 3), SAVED_WEIGHT)})
        taken = train(model, optimizer, LAST_STEP, 1 + session.world.rank, start=start)
        assert optimizer.loop.job_step == LAST_STEP
        with session.find_wrapped(model).use_average(20.0):
            return taken, model.weight.detach().clone()

    outcomes = in_sessions(work, len(starts), **transport)
    assert min(step for taken, _ in outcomes for step in taken) == SAVED_STEP
    assert all((average - SAVED_WEIGHT).abs().max() < 0.1 * SAVED_WEIGHT for _, average in outcomes)


@pytest.mark.parametrize("name", [name for name in METHODS if name not in REFUSALS | ELSEWHERE])
@pytest.mark.long_except("dsgd", "choco", "qg-dsgdm", "sa-srrw", "streaming")
def test_the_job_goes_on_at_the_saved_step(name: str) -> None:
    check_resumes(build_wrap_arguments(name), [SAVED_STEP] * 3)


@pytest.mark.parametrize("survive", [False, True])
@pytest.mark.parametrize("algorithm", ["dsgd", "streaming"])
def test_the_newest_of_the_scripts_checkpoints_wins(algorithm: str, survive: bool) -> None:
    check_resumes({"algorithm": algorithm}, [0, SAVED_STEP, 40], survive=survive)


def test_a_schedule_is_chosen_in_a_resumed_job() -> None:
    check_resumes(
        {"algorithm": {"name": "streaming", "outer_momentum": "auto", "schedule": "auto"}, "topology": "auto"},
        [SAVED_STEP] * 3,
    )


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.Adagrad, partial(torch.optim.SGD, momentum=0.9)])
def test_a_trained_optimizer_at_step_0_gets_a_warning(kind: Any, session: Session) -> None:
    def start_loop(earlier_steps: int, **keywords: int) -> list[int]:
        model = nn.Linear(3, 1)
        optimizer: Optimizer = kind(model.parameters(), lr=0.01)
        for _ in range(earlier_steps):
            optimizer.step(partial(compute_gradient, model, 1.0))
        return train(*session.wrap(model, optimizer), 3, **keywords)

    with pytest.warns(Notice, match=r"begins at step 0.*start=saved_step"):
        assert start_loop(2) == [0, 1, 2]
    assert start_loop(2, start=2) == [2]  # any warning would be an error
    assert start_loop(2, start=0) == [0, 1, 2]
    assert start_loop(0) == [0, 1, 2]


def test_a_wrong_start_gets_one_line(session: Session) -> None:
    model = nn.Linear(3, 1)
    _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.01))
    for start in (-1, 2.5, "2"):
        with pytest.raises(ConfigError, match="required: the number of completed steps"):
            train(model, optimizer, 3, start=start)
    assert train(model, optimizer, 3, start=2) == [2]
    assert train(model, optimizer, 1, start=2) == [3]
    with pytest.raises(ConfigError, match="start=9 after training has begun, at step 4"):
        train(model, optimizer, 9, start=9)


@pytest.mark.parametrize("is_loaded_first", [True, False])
def test_a_schedule_does_not_warm_up_again_after_a_resume(is_loaded_first: bool) -> None:
    """With a constant gradient, AdamW steps by its rate. So the way of the weights counts the effective steps."""

    def work(session: Session, *, has_trained: bool) -> float:
        saved = nn.Linear(3, 1, bias=False)
        saved_optimizer = torch.optim.AdamW(saved.parameters(), 0.01, weight_decay=0)
        nn.init.zeros_(saved.weight)
        for _ in range(50 * has_trained):
            saved_optimizer.step(partial(compute_gradient, saved, 1.0))
        model = nn.Linear(3, 1, bias=False)
        inner = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0)

        def load() -> None:
            model.load_state_dict(saved.state_dict())
            inner.load_state_dict(saved_optimizer.state_dict())

        if is_loaded_first:
            load()
        algorithm = {"name": "streaming", "outer_momentum": "auto", "schedule": {"pass_steps": 1}}
        _, optimizer = session.wrap(model, inner, algorithm=algorithm)
        if not is_loaded_first:
            load()
            session.find_wrapped(model).hooks.accept_partial_load()
        for _ in range(20):
            optimizer.step(partial(compute_gradient, model, 1 + session.world.rank / 1000))
        return float((saved.weight - model.weight).detach().mean()) / 0.01

    whole_steps = 2 ** (1 / 3) * sum(1 - 0.9 ** (step + 1) for step in range(1, 21))  # of Nesterov's momentum
    assert in_sessions(partial(work, has_trained=True), 2) == pytest.approx([whole_steps] * 2, rel=0.02)
    assert max(in_sessions(partial(work, has_trained=False), 2)) < 0.6 * whole_steps
