"""Weights that all ranks load hold until the next step, and are a new start for every method.

A load, as after early stopping, is no progress for `streaming`, and tokens must not ignore it. Asynchronous methods
must drop messages and references of the earlier weights, or a run that has diverged does not recover.
"""

from collections.abc import Callable
from math import nan
from threading import Barrier, Event
from time import monotonic, sleep
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.algorithms import HUB_METHODS
from decentral.errors import Notice
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.state import votes
from tests.algorithms.laws.wrapped_cases import (
    CASES,
    count_ranks,
    has_own_loop,
    impatient_place,
    is_asynchronous,
    list_cases,
    mark_if_further,
    run_on_ranks,
    take_steps,
)
from tests.integrations.loop.every_method import Loop
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

Train = Callable[[Loop, int], object]

GOOD = torch.linspace(0.9, 1.1, 48).view(4, 12)
"""Weights near the best ones, which are all 1."""

pytestmark = IGNORE_NOTICES_OF_METHODS


def load(loop: Loop, weights: Tensor) -> None:
    loop.model.load_state_dict({"0.weight": weights})


def train_in_own_loop(loop: Loop, steps: int) -> None:
    loop.train(range(steps))


def train_until_break(loop: Loop, steps: int) -> None:
    """Leave a loop of `optimizer.steps` at the top of a pass, whose round has then begun."""
    optimizer: Any = loop.optimizer
    for number, _ in enumerate(optimizer.steps(1000)):
        if number == steps:
            break
        loop.train([number])


class Job:
    """What the ranks of a case do together."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.ranks = count_ranks(name)
        self._have_diverged = Barrier(self.ranks, timeout=60)
        self._have_pass = Barrier(self.ranks - (name in HUB_METHODS), timeout=60)  # a hub has no passes

    def take_steps_with_all(self, loop: Loop, steps: int) -> None:
        """Do as `take_steps`, but leave two steps to each asynchronous rank, however late it comes.

        With fewer, a rank may miss the vote on loaded weights, or take its next load for a part of its step.
        """
        optimizer: Any = loop.optimizer
        for number, step in enumerate(optimizer.steps(steps)):
            if number < 2 and is_asynchronous(self.name):
                self._have_pass.wait()
            loop.train([step])

    def diverge_and_go_back(self, loop: Loop, train: Train) -> None:
        load(loop, GOOD * 1e4)
        (self.take_steps_with_all if train is take_steps else train)(loop, 3)
        if train is train_until_break:  # after which ranks differ in their steps, and need a common place
            self._have_diverged.wait()
        load(loop, GOOD)

    def check_that_training_recovers(self, loop: Loop) -> None:
        """Any trace of the weights that have diverged is far larger than what a few steps can change."""
        (train_in_own_loop if has_own_loop(self.name) else self.take_steps_with_all)(loop, 5)
        with loop.wrapped.use_average(20.0):
            assert (loop.weights - GOOD).abs().max() < 0.1
        assert (loop.weights - GOOD).abs().max() < 0.1


def list_loops(name: str) -> list[Train]:
    """Return the ways to train; where a node computes on request, a rank may have no pass in which to leave."""
    return [take_steps, train_in_own_loop, train_until_break] if has_own_loop(name) else [take_steps]


def check_that_weights_hold(loop: Loop) -> None:
    """Use the model in every way that leaves it wrapped."""
    if loop.wrapped.replica.is_asynchronous or loop.wrapped.replica.withdraw():  # otherwise saving is refused
        loop.wrapped.state_dict()
    assert torch.equal(loop.weights, GOOD)
    with loop.wrapped.use_average(20.0):
        torch.testing.assert_close(loop.weights, GOOD)
    assert torch.equal(loop.weights, GOOD)


LOOPS = [pytest.param(name, train, marks=mark_if_further(name)) for name in CASES for train in list_loops(name)]
HARDEST_LOOPS = [
    pytest.param(name, train, marks=mark_if_further(name))
    for name in CASES
    for train in (list_loops(name) if is_asynchronous(name) else list_loops(name)[-1:])
]
"""With common rounds, only the loop that is left within a round."""


@pytest.mark.once_for_each("name")
@pytest.mark.parametrize(("name", "train"), LOOPS)
def test_loaded_weights_hold_and_are_a_new_start(name: str, train: Train) -> None:
    job = Job(name)

    def work(session: Session) -> None:
        loop = Loop.start(session, CASES[name], lr=1e-3)
        job.diverge_and_go_back(loop, train)
        job.check_that_training_recovers(loop)
        job.diverge_and_go_back(loop, train)
        check_that_weights_hold(loop)

    run_on_ranks(work, job.ranks)


@pytest.mark.long_except(
    "choco-train_until_break", "streaming-train_in_own_loop", "mcgd-take_steps", "fedbuff-take_steps"
)
@pytest.mark.parametrize(("name", "train"), HARDEST_LOOPS)
def test_loaded_weights_are_a_new_start_after_their_use_and_outlast_unwrap(name: str, train: Train) -> None:
    job = Job(name)

    def work(session: Session) -> None:
        loop = Loop.start(session, CASES[name], lr=1e-3)
        job.diverge_and_go_back(loop, train)
        check_that_weights_hold(loop)
        job.check_that_training_recovers(loop)
        job.diverge_and_go_back(loop, train)
        session.unwrap(loop.model)
        torch.testing.assert_close(loop.weights, GOOD)

    run_on_ranks(work, job.ranks)


@pytest.mark.parametrize("name", list_cases(filter(is_asynchronous, CASES)))  # others have nothing in flight
def test_loaded_weights_outlast_the_end_of_the_job(name: str) -> None:
    def work(session: Session) -> Loop:
        loop = Loop.start(session, CASES[name], -3.0)
        (train_in_own_loop if has_own_loop(name) else take_steps)(loop, 5)
        load(loop, GOOD)
        return loop

    assert all(torch.equal(loop.weights, GOOD) for loop in run_on_ranks(work))


ASYNCHRONOUS_GOSSIP = [name for name in CASES if is_asynchronous(name) and has_own_loop(name)]


@pytest.mark.parametrize("name", list_cases(ASYNCHRONOUS_GOSSIP))
def test_nothing_stays_of_weights_that_were_not_finite(name: str) -> None:
    """The ranks come to their loads at different times, while the others still send what has diverged."""
    job = Job(name)

    def work(session: Session) -> None:
        loop = Loop.start(session, CASES[name], lr=1e-3)
        loop.train(range(2))
        next(loop.model.parameters()).data.fill_(nan)
        loop.train(range(4), after_step=lambda: sleep(0.01 * session.world.rank))
        load(loop, GOOD)
        job.check_that_training_recovers(loop)

    run_on_ranks(work)


@pytest.mark.usefixtures("looks_often")
@pytest.mark.parametrize("others", ["train on", "wait for it"])
def test_one_rank_of_an_asynchronous_method_may_load_alone(others: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if others == "wait for it":
        monkeypatch.setattr(votes, "Place", impatient_place)
    has_gone_on = Event()

    def work(session: Session) -> None:
        loop = Loop.start(session, CASES["streaming"], lr=0.0)
        loop.train(range(2))
        if session.world.rank == 0:
            load(loop, GOOD)
            loop.train([2])
            assert loop.weights.min() > 0.1  # the others have zeros
            has_gone_on.set()
        deadline = monotonic() + 30
        while not has_gone_on.wait(0.005):
            assert monotonic() < deadline, "rank 0 waits for the others"
            loop.train([2] if others == "train on" else [])
        session.join([loop.model])  # the others may be in a step when rank 0 is done

    with pytest.warns(Notice, match="node 0 has loaded weights without the other nodes"):
        run_on_ranks(work)
