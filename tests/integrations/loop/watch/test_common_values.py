"""Learning rates that come apart are refused. Other differences are named once, and equal values never."""

import warnings
from collections.abc import Callable
from threading import Barrier
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from tests.integrations.loop.every_method import in_sessions


class Quantizer(nn.Linear):
    """Has a codebook that follows the rank's own samples, a counter and a mask that are common, and a cache."""

    def __init__(self, *, learns_codebook: bool = True) -> None:
        super().__init__(3, 3)
        self.learns_codebook = learns_codebook
        self.register_buffer("calls", torch.zeros((), dtype=torch.int64))
        self.register_buffer("mask", torch.ones(3, dtype=torch.bool))
        self.register_buffer("cache", torch.zeros(3), persistent=False)
        self.register_buffer("codebook", torch.zeros(3))

    def forward(self, inputs: Tensor) -> Tensor:
        self.calls += 1
        self.cache = inputs[0]
        self.codebook += self.learns_codebook * inputs[0]
        return super().forward(inputs)


def list_warnings(
    build: Callable[[], nn.Module], steps: int = 9, choose_lr: Any = lambda *_: 0.1, **arguments: Any
) -> list[str]:
    in_step = Barrier(2)

    def work(session: Session) -> None:
        rank = session.world.rank
        model = build()
        model, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), **arguments)
        for step in range(steps):
            optimizer.param_groups[0]["lr"] = choose_lr(rank, step)
            optimizer.zero_grad()
            model(torch.eye(3) * (1 + rank)).tanh().sum().backward()
            optimizer.step()
        in_step.wait(30)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        in_sessions(work, 2)
    return [str(warning.message) for warning in caught]


def test_a_codebook_that_a_method_cannot_copy_is_named_once() -> None:
    (told,) = list_warnings(Quantizer, algorithm="swift")
    assert told.startswith("nodes 0 and 1 differ in the buffer codebook; this method cannot copy it")
    assert not list_warnings(Quantizer, algorithm="swift", buffers="local")
    assert not list_warnings(Quantizer, algorithm="dsgd")


def test_running_statistics_common_buffers_and_caches_are_not_named() -> None:
    assert not list_warnings(
        lambda: nn.Sequential(Quantizer(learns_codebook=False), nn.BatchNorm1d(3)), algorithm="swift"
    )


def test_learning_rates_that_move_apart_are_named_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """They may follow each rank's clock."""
    monkeypatch.setattr("decentral.runtime.common_buffers.CHECK_EVERY", 5)
    (told,) = list_warnings(lambda: nn.Linear(3, 3), 15, lambda rank, step: 0.1 / step if rank and step > 8 else 0.1)
    assert told.startswith("node 1 is at learning rate 0.0111111, node 0 at 0.1; compute it")


def find_refusal(algorithm: str, choose_lr: Any, first_rates: tuple[float, float] = (0.1, 0.1)) -> str | None:
    """Train for four epochs of five steps, with an average after each; return node 0's error."""

    def work(session: Session) -> str | None:
        rank = session.world.rank
        model = nn.Linear(3, 3)
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), first_rates[rank]), algorithm=algorithm)
        refusal = None
        for epoch in range(4):
            for _ in range(5):
                try:
                    take_step(model, optimizer, rank)
                except ConfigError as error:  # go on, so that the other node need not fail
                    refusal = refusal or str(error)
            optimizer.param_groups[0]["lr"] = choose_lr(rank, epoch)
            with session.find_wrapped(model).use_average(20.0):
                pass
        return refusal

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        refusal: str | None = in_sessions(work, 2)[0]
    return refusal


@pytest.mark.parametrize("algorithm", ["dsgd", "streaming"])
def test_learning_rates_that_rest_apart_are_refused_unless_they_began_so(algorithm: str) -> None:
    def lower_one(rank: int, _: int) -> float:
        return 0.01 if rank else 0.1

    assert (find_refusal(algorithm, lower_one) or "").startswith("node 1 is at learning rate 0.01, node 0 at 0.1, alth")
    assert find_refusal(algorithm, lower_one, (0.1, 0.01)) is None


@pytest.mark.filterwarnings("ignore:node 1 is at learning rate")
@pytest.mark.parametrize("algorithm", ["dsgd", "swift"])
def test_nodes_at_different_steps_of_one_schedule_are_not_refused(algorithm: str) -> None:
    def work(session: Session) -> None:
        model = nn.Linear(3, 3)
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm=algorithm)
        steps = 0
        for _ in range(4):
            for _ in range(1 if session.world.rank else 6):
                take_step(model, optimizer, session.world.rank)
                steps += 1
                optimizer.param_groups[0]["lr"] = 0.1 if steps < 5 else 0.01
            session.join([model])
            with session.find_wrapped(model).use_average(20.0):
                pass

    in_sessions(work, 2)


@pytest.mark.parametrize("algorithm", ["none", "dsgd"])
def test_an_optimizer_may_have_no_learning_rate(algorithm: str) -> None:
    """The Adafactor of transformers has `lr=None` by default."""

    class WithoutRate(torch.optim.Optimizer):
        def step(self, closure: Any = None) -> Any:
            return None

    def work(session: Session) -> None:
        model = nn.Linear(3, 3)
        model, optimizer = session.wrap(model, WithoutRate(model.parameters(), {"lr": None}), algorithm=algorithm)
        model(torch.eye(3) + session.world.rank).sum().backward()
        optimizer.step()

    in_sessions(work, 2)


@pytest.mark.filterwarnings("ignore:ranks have different weights")
def test_learning_rates_are_compared_after_one_rank_has_loaded_weights() -> None:
    """If moments were named by each node's own count of loads, no two of them would match any more."""

    def work(session: Session) -> None:
        rank = session.world.rank
        model = nn.Linear(3, 3)
        model, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm="gradient-tracking")
        if rank == 0:
            model.load_state_dict(nn.Linear(3, 3).state_dict())
        for step in range(4):
            optimizer.param_groups[0]["lr"] = 0.1 / (1 + rank) / (1 + step)
            take_step(model, optimizer, session.world.rank)

    with pytest.warns(UserWarning, match="node 1 is at learning rate"):
        in_sessions(work, 2)


@pytest.mark.filterwarnings("ignore:nodes exchanged nothing in")
def test_a_round_that_is_repeated_after_a_load_is_not_compared_with_its_first_run() -> None:
    """Node 0 repeats round 2 at another learning rate while node 1 still has the earlier one on the board."""
    in_step = Barrier(2)

    def work(session: Session) -> None:
        model = nn.Linear(3, 3)
        algorithm = {"name": "dsgd", "every": 8}
        model, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.1), algorithm=algorithm)
        wrapped = session.find_wrapped(model)
        take_step(model, optimizer, session.world.rank)
        saved = wrapped.state_dict()
        take_step(model, optimizer, session.world.rank)
        wrapped.load_state_dict(saved)
        optimizer.param_groups[0]["lr"] = 0.01
        for rank in range(2):
            in_step.wait(30)
            if rank == session.world.rank:
                take_step(model, optimizer, session.world.rank)

    in_sessions(work, 2)


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    optimizer.zero_grad()
    model(torch.eye(3) * (1 + rank)).sum().backward()
    optimizer.step()
