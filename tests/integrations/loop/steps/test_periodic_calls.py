"""`every` of `optimizer.steps`: all ranks call a function once at each multiple of its period.

With `if step % 25 == 0` in the loop, a slow rank would leave checkpoints out, and a fast one would write them twice.
"""

from collections.abc import Callable
from time import sleep
from typing import Any

import pytest
import torch

from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.every_method import Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS

pytestmark = IGNORE_NOTICES_OF_METHODS


def train(loop: Loop, steps: int | None, after_step: Callable[[], object] = lambda: None, **keywords: Any) -> list[int]:
    """Train in a loop of `optimizer.steps`, and return what it has yielded."""
    optimizer: Any = loop.optimizer
    taken = []

    def compute_gradient() -> None:
        optimizer.zero_grad()
        (loop.model(torch.ones(12)) - 1 - loop.wrapped.world.rank).square().mean().backward()

    for step in optimizer.steps(steps, **keywords):
        optimizer.step(compute_gradient)
        taken.append(step)
        after_step()
    return taken


@pytest.mark.parametrize("name", [name for name in METHODS if name not in REFUSALS | ELSEWHERE])
@pytest.mark.long_except("dsgd", "sa-srrw", "streaming", "async-sgd")
def test_ranks_of_unequal_speed_average_and_save_once_at_each_multiple(name: str) -> None:
    def work(session: Session) -> list[tuple[int, Any]]:
        loop = Loop.start(session, build_wrap_arguments(name))
        calls: list[tuple[int, Any]] = []

        def average(step: int) -> None:
            with loop.wrapped.use_average(20.0):
                calls.append((step, loop.weights.sum().item()))

        def save(step: int) -> None:
            state = loop.wrapped.state_dict()
            assert state["job_step" if class_of(name).is_asynchronous else "round"] == step
            calls.append((step, "saved"))

        pause_s = 0.03 if session.world.rank == 0 else 0.0
        train(loop, 13, lambda: sleep(pause_s), every={4: average, 6: save})
        return calls

    first, *others = in_sessions(work)
    assert [step for step, value in first if value != "saved"] == [0, 4, 8, 12]
    assert [step for step, value in first if value == "saved"] == [0, 6, 12]
    assert others == [first] * len(others)


@pytest.mark.parametrize("algorithm", ["dsgd", "streaming"])
def test_calls_go_on_over_loops_and_after_a_resume(algorithm: str, session: Session) -> None:
    called: list[int] = []
    loop = Loop.start(session, {"algorithm": algorithm})
    assert train(loop, 1) == [0]
    assert train(loop, 5, every={3: called.append}) == [1, 2, 3, 4, 5]
    assert train(loop, 4, every={3: called.append}) == [6, 7, 8, 9]
    assert called == [3, 6, 9]
    called.clear()
    assert train(Loop.start(session, {"algorithm": algorithm}), 9, start=6, every={3: called.append}) == [6, 7, 8]
    assert called == [9]
    assert not train(Loop.start(session, {"algorithm": algorithm}), 6, start=6, every={3: called.append})
    assert called == [9]


def test_calls_change_neither_the_training_nor_its_progress(session: Session) -> None:
    def run(**keywords: Any) -> tuple[list[tuple[float, float]], list[Any]]:
        loop = Loop.start(session, {"algorithm": "qg-dsgdm"})
        optimizer: Any = loop.optimizer
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 7)
        seen: list[tuple[float, float]] = []

        def record() -> None:
            seen.append((optimizer.progress, optimizer.param_groups[0]["lr"]))

        train(loop, 7, record, scheduler=scheduler, **keywords)
        return seen, loop.weights.tolist()

    assert run(every={2: lambda _: None}) == run()


def test_a_scheduler_that_the_script_steps_follows_the_job_through_the_calls() -> None:
    def work(session: Session) -> list[int]:
        loop = Loop.start(session, {"algorithm": "ad-psgd"})
        scheduler = torch.optim.lr_scheduler.ExponentialLR(loop.optimizer, 0.9)
        counts: list[int] = []

        def end_pass() -> None:
            scheduler.step()
            sleep(0.05 if session.world.rank == 0 else 0.005)

        train(loop, 24, end_pass, every={8: lambda _: counts.append(scheduler.last_epoch)})
        return counts

    assert all(counts[-1] == 24 for counts in in_sessions(work))


def test_wrong_calls_get_one_line(session: Session) -> None:
    loop = Loop.start(session, {"algorithm": "dsgd"})
    for every in (100, {0: print}, {2.5: print}, {5: None}, print):
        with pytest.raises(ConfigError, match=r"such as every=\{100: evaluate\}"):
            train(loop, 3, every=every)
    with pytest.raises(ConfigError, match="`every` with `seconds`"):
        train(loop, None, seconds=1.0, every={5: print})
