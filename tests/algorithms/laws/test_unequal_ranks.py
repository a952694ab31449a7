"""No rank hangs or drifts apart if one of them saves alone, leaves `optimizer.steps` early, or skips a minibatch.

A barrier of threads stands for a collective of the script, in which ranks wait without serving their neighbors.
"""

from threading import Barrier, Event
from time import monotonic
from typing import Any

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.state import votes
from decentral.runtime.coordination import reporter, waits
from tests.algorithms.laws.wrapped_cases import (
    CASES,
    NODES,
    count_ranks,
    has_own_loop,
    impatient_place,
    is_asynchronous,
    list_cases,
    run_on_ranks,
)
from tests.integrations.loop.every_method import Loop
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.state.round_trip import write_and_read
from tests.support.event_log import EventLog

ASYNCHRONOUS = [name for name in CASES if is_asynchronous(name)]
ASYNCHRONOUS_GOSSIP = [name for name in ASYNCHRONOUS if has_own_loop(name)]
"""Without methods with a hub, whose loops always end with nothing in flight. Other methods have common rounds."""
AGREEMENT = 0.2
"""The distance from their mean within which models that began 1 apart count as mixed."""
WAIT_S = 30.0

pytestmark = IGNORE_NOTICES_OF_METHODS


@pytest.mark.usefixtures("looks_often")
@pytest.mark.parametrize("name", list_cases(ASYNCHRONOUS_GOSSIP))
def test_a_rank_saves_alone_and_the_job_resumes_from_such_states(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each rank saves while the later ones have yet to train, so that its messages are in flight."""
    monkeypatch.setattr(votes, "Place", impatient_place)
    has_saved = [Event() for _ in range(NODES)]
    models: dict[int, torch.Tensor] = {}
    distances: list[float] = []

    def measure_distance() -> None:
        stacked = torch.stack([*models.values()])
        distances.append((stacked - stacked.mean(0)).abs().max().item())

    collective = Barrier(NODES, measure_distance)

    def work(session: Session) -> None:
        rank = session.world.rank
        loop = Loop.start(session, {**CASES[name], "synchronize": False}, weights=float(rank), lr=0.0)
        assert rank == 0 or has_saved[rank - 1].wait(WAIT_S), "a rank waits for the others in state_dict"
        loop.train(range(3))
        weights, state = write_and_read([loop.model.state_dict(), loop.wrapped.state_dict()])
        assert torch.equal(weights["0.weight"], loop.weights)
        has_saved[rank].set()
        session.unwrap(loop.model)

        resumed = Loop.start(session, CASES[name], lr=0.0)
        resumed.model.load_state_dict(weights)
        resumed.wrapped.load_state_dict(state)
        optimizer: Any = resumed.optimizer
        optimizer.loop.skip_to(0)
        for _ in range(12):  # the end of each loop lets all exchanges finish
            for step in optimizer.steps(3):
                resumed.train([step])
            models[rank] = resumed.weights
            collective.wait(WAIT_S)
            if len(distances) > 1 and max(distances[-2:]) < AGREEMENT:
                break

    run_on_ranks(work)
    assert distances[-1] < AGREEMENT


@pytest.mark.usefixtures("looks_often")
@pytest.mark.parametrize("name", list_cases(ASYNCHRONOUS))
def test_all_ranks_go_on_from_one_step_after_one_has_left_a_loop(name: str) -> None:
    """The last rank has one minibatch for each epoch of 3 steps."""
    collective = Barrier(NODES)

    def work(session: Session) -> list[tuple[int, float]]:
        loop = Loop.start(session, CASES[name])
        optimizer: Any = loop.optimizer
        scheduler = CosineAnnealingLR(optimizer, 12)
        batches = range(1 if session.world.rank == NODES - 1 else 1000)
        ends = []
        for epoch in range(4):
            for _, batch in zip(optimizer.steps(3, scheduler=scheduler), batches, strict=False):
                loop.train([batch])
            if has_own_loop(name):  # a hub waits until a node that has left serves again
                collective.wait(WAIT_S)
            if epoch == 0:
                continue  # the next loop begins at once
            if epoch == 1:
                session.join([loop.model])
            with loop.wrapped.use_average(20.0):
                ends.append((optimizer.loop.job_step, optimizer.param_groups[0]["lr"]))
        return ends

    for ends in run_on_ranks(work):
        assert ends == [(6, pytest.approx(0.01)), (9, pytest.approx(0.002929, abs=1e-6)), (12, pytest.approx(0))]


@pytest.mark.parametrize("budget", [{"steps": 1000}, {"seconds": 1000.0}])
def test_ranks_that_all_leave_a_loop_go_on_from_the_latest_step(budget: dict[str, Any]) -> None:
    def work(session: Session) -> tuple[int, int]:
        loop = Loop.start(session, CASES["streaming"])
        optimizer: Any = loop.optimizer
        for number, last_step in enumerate(optimizer.steps(**budget)):
            if number == 2 + 6 * session.world.rank:
                break
            loop.train([last_step])
        for step in optimizer.steps(5):
            loop.train([step])
        return last_step, optimizer.loop.job_step

    last_steps, ends = zip(*run_on_ranks(work), strict=True)
    (end,) = set(ends)
    assert max(last_steps) + 5 <= end <= 8 + 5  # the mean rank has taken 8 steps


@pytest.mark.filterwarnings("ignore:.*without optimizer.step")
@pytest.mark.parametrize("name", list_cases(CASES))
def test_a_loop_may_skip_a_bad_minibatch(name: str) -> None:
    """The last rank finds each second gradient not finite, and then steps neither the optimizer nor the scheduler."""
    steps = 4 if has_own_loop(name) else 6
    ranks = count_ranks(name)
    has_begun = Barrier(ranks)

    def work(session: Session) -> tuple[torch.Tensor, float]:
        loop = Loop.start(session, CASES[name])
        optimizer: Any = loop.optimizer
        scheduler = CosineAnnealingLR(optimizer, 2 * steps)
        named = scheduler if not has_own_loop(name) else None  # there a rank may have no pass at all
        for number, step in enumerate(optimizer.steps(steps, scheduler=named)):
            if number == 0 and name in ASYNCHRONOUS_GOSSIP:  # or the others might take all steps of the job
                has_begun.wait(WAIT_S)
            if session.world.rank == ranks - 1 and number % 2:
                (loop.model(torch.ones(12)).sum() * torch.nan).backward()
                continue
            loop.train([step])
            scheduler.step()
        with loop.wrapped.use_average(20.0):
            return loop.weights, optimizer.param_groups[0]["lr"]

    for average, rate in run_on_ranks(work, ranks):
        assert (average - 1).square().mean() < 1  # finite, and nearer to the best weights than at the start
        assert rate == pytest.approx(0.01)


def test_ranks_that_wait_for_each_other_save_together(monkeypatch: pytest.MonkeyPatch, event_log: EventLog) -> None:
    """The last rank needs answers of the others, which have ended their steps; a line says what those wait for."""
    monkeypatch.setattr(waits, "NOTICE_S", 0.01)
    monkeypatch.setattr(reporter, "REPORT_EVERY_S", 0.05)
    collective = Barrier(NODES)

    def work(session: Session) -> None:
        loop = Loop.start(session, {"algorithm": {"name": "ad-psgd", "max_delay": 1}})
        loop.train(range(3))
        deadline = monotonic() + WAIT_S
        while session.world.rank == NODES - 1 and "in decentral.state_dict" not in event_log.text:
            assert monotonic() < deadline
            loop.train([3])
        loop.wrapped.state_dict()
        collective.wait(WAIT_S)

    run_on_ranks(work)


@pytest.mark.usefixtures("looks_often")
@pytest.mark.parametrize("is_named", [True, False])
def test_a_rank_that_joins_after_a_loop_steps_at_the_rates_of_the_others(is_named: bool) -> None:
    def work(session: Session) -> torch.Tensor:
        loop = Loop.start(session, CASES["allreduce"])
        optimizer: Any = loop.optimizer
        scheduler = CosineAnnealingLR(optimizer, 16)
        batches = range(3 if session.world.rank == NODES - 1 else 1000)
        for _ in range(2):
            for _, batch in zip(optimizer.steps(8, scheduler=scheduler if is_named else None), batches, strict=False):
                loop.train([batch])
                scheduler.step()
            session.join([loop.model])
        assert scheduler.last_epoch == 16
        return loop.weights

    first, *others = run_on_ranks(work)
    assert all(torch.equal(first, weights) for weights in others)


@pytest.mark.filterwarnings("ignore:.*without optimizer.step")
def test_a_skip_leaves_a_scheduler_of_several_passes_alone() -> None:
    def work(session: Session) -> int:
        loop = Loop.start(session, CASES["dsgd"])
        optimizer: Any = loop.optimizer
        scheduler = CosineAnnealingLR(optimizer, 16)
        scheduler.inner = CosineAnnealingLR(optimizer, 16)  # as schedulers with a warm-up have it
        for step in optimizer.steps(8):
            if step == session.world.rank == 1:
                continue
            loop.train([step])
            if step % 4 == 0:
                scheduler.step()
        return scheduler.last_epoch

    assert run_on_ranks(work, 2) == [2, 2]


def test_a_state_that_is_loaded_after_a_break_keeps_its_scheduler() -> None:
    def work(session: Session) -> int:
        loop = Loop.start(session, CASES["streaming"])
        optimizer: Any = loop.optimizer
        scheduler = CosineAnnealingLR(optimizer, 100)
        for step in optimizer.steps(4, scheduler=scheduler):
            loop.train([step])
        parts = [loop.model, optimizer, scheduler, loop.wrapped]
        states = write_and_read([part.state_dict() for part in parts])
        for step, _ in zip(optimizer.steps(50, scheduler=scheduler), range(5), strict=False):
            loop.train([step])
        for part, state in zip(parts, states, strict=True):
            part.load_state_dict(state)
        return scheduler.last_epoch

    assert run_on_ranks(work, 2) == [4, 4]


def test_a_skip_beside_a_second_optimizer_is_refused() -> None:
    def train(first: Loop, second: Loop) -> None:
        optimizer: Any = first.optimizer
        for step in optimizer.steps(2):
            if step == 0:
                first.train([step])
                second.train([step])

    def work(session: Session) -> None:
        with pytest.raises(ConfigError, match="steps a second wrapped optimizer"):
            train(Loop.start(session, CASES["dsgd"]), Loop.start(session, CASES["dsgd"]))

    run_on_ranks(work, 2)
