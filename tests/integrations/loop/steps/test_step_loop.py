"""`optimizer.steps`: budgets, asynchronous methods, schedulers, closures, and what it refuses."""

from itertools import count
from threading import Event
from time import sleep
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler

from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError, Notice
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.steps.joining import join
from tests.integrations.loop.every_method import NODES, Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

ASYNCHRONOUS = [name for name in METHODS if name != "ddp" and class_of(name).is_asynchronous]
AD_PSGD = {"algorithm": "ad-psgd"}


def take(loop: Loop, *budget: Any, **keywords: Any) -> list[int]:
    """Train in a loop of `steps`, and return what it has yielded."""
    optimizer: Any = loop.optimizer
    steps = []
    for step in optimizer.steps(*budget, **keywords):
        loop.train([step])
        steps.append(step)
    return steps


@pytest.mark.parametrize("algorithm", ["dsgd", "none", "ad-psgd", "mcgd"])
def test_calls_follow_each_other_and_skip_what_a_load_has_done(algorithm: str, session: Session) -> None:
    first = Loop.start(session, {"algorithm": algorithm})
    assert [take(first, 2), take(first, 0), take(first, 3)] == [[0, 1], [], [2, 3, 4]]
    second = Loop.start(session, {"algorithm": algorithm})
    second.model.load_state_dict(first.model.state_dict())
    second.wrapped.load_state_dict(first.wrapped.state_dict())
    optimizer: Any = second.optimizer
    assert not [*optimizer.steps(2, start=0)]
    assert take(second, 5) == [5, 6]


@IGNORE_NOTICES_OF_METHODS
@pytest.mark.parametrize("name", [name for name in ASYNCHRONOUS if class_of(name).survives])  # hubs wait for results
def test_fast_ranks_spend_the_budget_while_one_stands_still(name: str) -> None:
    spent = Event()
    job_passes = count(1)

    def work(session: Session) -> tuple[int, torch.Tensor]:
        loop, passes = Loop.start(session, {"algorithm": name}), 0
        optimizer: Any = loop.optimizer
        for _ in optimizer.steps(16):
            if session.world.rank == 0:
                assert spent.wait(15), "the others have waited for this rank"
            loop.train([passes := passes + 1])
            # By then the standing rank counts as paused. The job's step is an estimate, which may jump past 12.
            if next(job_passes) >= 12 * NODES:
                spent.set()
        assert optimizer.progress == 1
        with loop.wrapped.use_average(20.0):
            return passes, loop.weights

    passes, averages = zip(*in_sessions(work, wire="shared-memory"), strict=True)
    assert sum(passes) >= 16 * NODES
    assert all(torch.equal(average, averages[0]) for average in averages)
    assert (averages[0] - 1).abs().mean() < 1  # nearer than the start; how much is up to timing


@pytest.mark.parametrize("ending", ["average", "state_dict", "finish_steps", "shutdown"])
def test_nothing_stays_in_flight(ending: str) -> None:
    """Without gradients, pairs keep the sum of all models only if each reply has arrived."""

    def work(session: Session) -> Loop:
        loop = Loop.start(session, {**AD_PSGD, "synchronize": False}, weights=float(session.world.rank), lr=0.0)
        loop.train(range(3 + 4 * session.world.rank))
        if ending == "average":
            with loop.wrapped.use_average(20.0):
                assert torch.allclose(loop.weights, torch.ones(()))
        elif ending == "state_dict":
            assert loop.wrapped.state_dict()["round"] == 3 + 4 * session.world.rank
        elif ending == "finish_steps":
            join([loop.wrapped])
        return loop

    weights = torch.stack([loop.weights for loop in in_sessions(work, wire="shared-memory")])
    assert torch.allclose(weights.mean(0), torch.ones(()))
    assert weights.max() - weights.min() < 2


@pytest.mark.parametrize("algorithm", ["dsgd", "mcgd", "ad-psgd"])
def test_all_ranks_end_a_budget_of_seconds_at_one_step(algorithm: str) -> None:
    def work(session: Session) -> int:
        loop = Loop.start(session, {"algorithm": algorithm})
        optimizer: Any = loop.optimizer
        sleep(0.05 * session.world.rank)
        for step in optimizer.steps(seconds=0.2):
            loop.train([step], after_step=lambda: sleep(0.01))
        ended_at: int = optimizer.loop.job_step
        take(loop, 2)
        assert optimizer.loop.job_step == ended_at + 2
        return ended_at

    (ended_at,) = set(in_sessions(work, wire="shared-memory"))
    assert ended_at > 0


SCHEDULERS = {
    "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 20),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=20),
    "sequence": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer), lr_scheduler.MultiStepLR(optimizer, [3, 9])], [5]
    ),
}


@pytest.mark.long_except("sequence")
@pytest.mark.parametrize("kind", SCHEDULERS)
def test_a_scheduler_that_the_loop_steps_follows_the_job(kind: str) -> None:
    plain = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], 0.02)
    reference, expected = SCHEDULERS[kind](plain), []
    for _ in range(20):
        expected.append(plain.param_groups[0]["lr"])
        plain.step()
        reference.step()

    def work(session: Session) -> int:
        loop, passes = Loop.start(session, AD_PSGD), 0
        optimizer: Any = loop.optimizer
        scheduler = SCHEDULERS[kind](optimizer)
        for step in optimizer.steps(20):
            assert not passes or optimizer.param_groups[0]["lr"] == pytest.approx(expected[step])
            sleep(0.02 if session.world.rank == 0 else 0.002)
            loop.train([passes := passes + 1])
            scheduler.step()
        return passes

    assert max(in_sessions(work, wire="shared-memory")) > 20


def test_a_scheduler_of_epochs_is_left_alone(session: Session) -> None:
    loop = Loop.start(session, AD_PSGD)
    scheduler = lr_scheduler.ExponentialLR(loop.optimizer, 0.5)
    for _ in range(2):
        take(loop, 4)
        scheduler.step()
    assert scheduler.get_last_lr() == [0.005]


def test_a_second_gradient_has_the_dropout_of_the_first_and_leaves_statistics(session: Session) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.5))
    _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="gt-hsgd")
    inputs, masks = torch.randn(6, 4), []

    def closure() -> torch.Tensor:
        outputs = model(inputs)
        masks.append(outputs == 0)
        outputs.square().mean().backward()
        return outputs.square().mean()

    for _ in optimizer.steps(2):
        optimizer.zero_grad()
        optimizer.step(closure)
    assert len(masks) == 3
    assert torch.equal(masks[1], masks[2])
    assert not torch.equal(masks[0], masks[1])
    assert model[1].num_batches_tracked == 2
    model(inputs).sum().backward()
    with pytest.raises(ConfigError, match=r"second gradient .* optimizer.step\(closure\)"):
        optimizer.step()


def test_the_averaged_model_of_a_hub_has_the_statistics_of_its_workers() -> None:
    """Rank 0, which usually saves the model, has seen no sample."""

    def work(session: Session) -> float:
        model = torch.nn.BatchNorm1d(2, momentum=1.0)
        plain = torch.optim.SGD(model.parameters(), 0.01)
        _, optimizer = session.wrap(model, plain, algorithm="async-sgd", topology="star")
        for _ in optimizer.steps(4):
            model(torch.tensor([[4.0, 4.0], [6.0, 6.0]])).square().sum().backward()
            optimizer.step()
        with session.find_wrapped(model).use_average(20.0):
            return float(model.get_buffer("running_mean")[0])

    assert in_sessions(work, wire="shared-memory") == pytest.approx([5.0] * NODES, rel=1e-4)


def test_mistakes_get_one_line(session: Session) -> None:
    loop = Loop.start(session, {"algorithm": "mcgd"})
    optimizer: Any = loop.optimizer
    for arguments in ({}, {"steps": 3, "seconds": 1.0}, {"steps": 2.5}, {"steps": -1}, {"seconds": 0}):
        with pytest.raises(ConfigError, match="either a whole number of steps or a positive number of seconds"):
            optimizer.steps(**arguments)
    with pytest.raises(ConfigError, match=r"write `for step in optimizer.steps\(n\)`"):
        loop.train([0])
    for step in optimizer.steps(1):
        with pytest.raises(ConfigError, match="call it between two loops"):
            loop.wrapped.state_dict()
        loop.train([step])
    with pytest.warns(Notice, match=r"without optimizer.step\(\)"):
        list(optimizer.steps(1))
    with pytest.raises(ConfigError, match="as the shared state `data`"):
        optimizer.register_state(data=[1])


def test_a_loop_goes_on_from_where_the_last_was_left(session: Session) -> None:
    loop = Loop.start(session, {"algorithm": "dsgd"})
    optimizer: Any = loop.optimizer
    for step in optimizer.steps(10):
        if step == 3:
            break
        loop.train([step])
    assert take(loop, 2) == [3, 4]
