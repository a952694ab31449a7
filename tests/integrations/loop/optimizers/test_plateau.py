"""`ReduceLROnPlateau` gives all ranks one learning rate, although each has the loss of its own model."""

from typing import Any

import pytest
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from decentral.integrations.loop.session import Session
from tests.integrations.loop.every_method import Loop, in_sessions
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = [IGNORE_NOTICES_OF_METHODS, pytest.mark.usefixtures("looks_often")]
METRICS = ([4.0, 5.0, 1.0, 2.0, 0.0], [8.0, 5.0, 7.0, 8.0, 6.0])
"""By rank and epoch. Their means rise once, and each rank's own metric at other epochs."""


def follow_alone(metrics: list[float]) -> list[float]:
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.02)
    scheduler = ReduceLROnPlateau(optimizer, patience=0)
    rates = []
    for metric in metrics:
        scheduler.step(metric)
        rates.append(optimizer.param_groups[0]["lr"])
    return rates


@pytest.mark.parametrize("algorithm", ["dsgd", "streaming"])
def test_all_ranks_follow_the_mean_metric(algorithm: str) -> None:
    def work(session: Session) -> list[float]:
        rank = session.world.rank
        loop: Any = Loop.start(session, {"algorithm": algorithm})
        scheduler = ReduceLROnPlateau(loop.optimizer.inner if rank else loop.optimizer, patience=0)
        rates = []
        for metric in METRICS[rank]:
            loop.train(range(2))
            scheduler.step(torch.tensor(metric))
            rates.append(loop.optimizer.param_groups[0]["lr"])
        return rates

    assert in_sessions(work, 2) == [follow_alone([6, 5, 4, 5, 3])] * 2


def test_ranks_that_cannot_meet_follow_the_same_metrics() -> None:
    def work(session: Session) -> list[float]:
        loop: Any = Loop.start(session, {"algorithm": "streaming"})
        scheduler = ReduceLROnPlateau(loop.optimizer, patience=0)
        rates = []
        for step in loop.optimizer.steps(20):
            loop.train([step])
            scheduler.step((len(rates) % 3) * (-1) ** session.world.rank)
            rates.append(loop.optimizer.param_groups[0]["lr"])
        return rates

    shorter, longer = sorted(in_sessions(work, 2), key=len)
    assert shorter == longer[: len(shorter)]


def test_a_scheduler_that_only_one_rank_steps_waits_for_nobody() -> None:
    def work(session: Session) -> None:
        loop = Loop.start(session, {})
        scheduler = ReduceLROnPlateau(loop.optimizer)
        loop.train(range(2))
        if session.world.rank == 0:
            scheduler.step(1.0)
            assert scheduler.best == 1
        with loop.wrapped.use_average(20.0):
            pass

    in_sessions(work, 2)
