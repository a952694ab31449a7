"""Ranks that take different numbers of steps: they join each other, or are told."""

import re
from collections.abc import Callable
from time import sleep

import pytest
import torch
from torch import Tensor, nn

from decentral.errors import LostNeighborError
from decentral.integrations.loop.optimizer import GossipOptimizer
from decentral.integrations.loop.session import Session
from decentral.runtime.coordination import barrier, waits
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.every_method import WIRE

pytestmark = pytest.mark.usefixtures("looks_often")

STEPS = (5, 7, 4, 6)
RATE = 0.1


def take_step(model: nn.Module, optimizer: GossipOptimizer, node: int) -> None:
    """Take a step whose gradient is node + 1 in each weight, wherever the model is."""
    optimizer.zero_grad()
    model(torch.full((1, 2), node + 1.0)).sum().backward()
    optimizer.step()


def wrap_linear(session: Session) -> tuple[nn.Module, GossipOptimizer]:
    model = nn.Linear(2, 1, bias=False)
    return session.wrap(model, torch.optim.SGD(model.parameters(), lr=RATE), topology="ring")


def run_on_ranks(loop: Callable[[World, Session], object], wire: str = "gloo") -> list[object]:
    def work(world: World) -> object:
        session = Session(world)
        try:
            return loop(world, session)
        finally:
            session.close()

    return on_ranks(len(STEPS), work, wire=wire)


@pytest.mark.parametrize("pause_s", [0.0, 0.02])
@pytest.mark.long_except(every=2)
def test_who_has_joined_mixes_without_steps_of_its_own(pause_s: float) -> None:
    """Whatever the pace, all take as many rounds as the longest loop; the expected models are computed by matrices."""

    def loop(world: World, session: Session) -> tuple[Tensor, Tensor]:
        model, optimizer = wrap_linear(session)
        first = model.weight.detach().clone()  # type: ignore[operator, union-attr]
        for _ in range(2):  # epochs
            for _ in range(STEPS[world.rank]):
                take_step(model, optimizer, world.rank)
                sleep(pause_s * world.rank)
            session.join([model])
        return first, model.weight.detach()  # type: ignore[operator, union-attr, return-value]

    found = run_on_ranks(loop, WIRE)
    nodes = len(STEPS)
    mixing = sum(torch.eye(nodes).roll(shift, 0) for shift in (-1, 0, 1)) / 3
    expected = torch.cat([first for first, _ in found])  # type: ignore[misc]
    for _ in range(2):
        for number in range(max(STEPS)):
            is_training = torch.tensor([[float(number < steps)] for steps in STEPS])
            gradients = torch.arange(1.0, nodes + 1).unsqueeze(1).expand(nodes, 2)
            expected = mixing @ (expected - RATE * is_training * gradients)
    torch.testing.assert_close(torch.cat([last for _, last in found]), expected)  # type: ignore[misc]


def test_several_models_are_joined_together() -> None:
    """As a generator and a discriminator, whose steps alternate."""

    def loop(world: World, session: Session) -> list[int]:
        wrapped = [wrap_linear(session) for _ in range(2)]
        for _ in range(STEPS[world.rank]):
            for model, optimizer in wrapped:
                take_step(model, optimizer, world.rank)
        with session.join([model for model, _ in wrapped]):
            for _ in range(STEPS[::-1][world.rank]):
                for model, optimizer in wrapped:
                    take_step(model, optimizer, world.rank)
        return [session.find_wrapped(model).replica.round for model, _ in wrapped]

    assert run_on_ranks(loop, WIRE) == [[2 * max(STEPS)] * 2] * len(STEPS)


def test_who_evaluates_while_others_train_is_told() -> None:
    """All would wait for each other until the timeout."""

    def loop(world: World, session: Session) -> str:
        model, optimizer = wrap_linear(session)
        try:
            for _ in range(STEPS[world.rank]):
                take_step(model, optimizer, world.rank)
            with session.find_wrapped(model).use_average(20.0):
                return "evaluated"
        except LostNeighborError as error:
            return str(error)

    told = run_on_ranks(loop)
    assert (
        "node 2 is in decentral.evaluate_averaged after 4 steps, but another node takes more steps; take the same"
        in told[2]
    )  # type: ignore[operator]
    assert "evaluated" not in told


@pytest.mark.long
def test_a_long_wait_is_told_once(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """Rank 0 may evaluate for minutes; a job that hangs looks the same, but for this line."""
    monkeypatch.setattr(waits, "NOTICE_S", 1.5)

    def loop(world: World, session: Session) -> None:
        model, optimizer = wrap_linear(session)
        take_step(model, optimizer, world.rank)
        if world.rank == 0:
            sleep(3.5)
        take_step(model, optimizer, world.rank)

    run_on_ranks(loop)
    (line,) = (line for line in capsys.readouterr().err.splitlines() if "has waited" in line)
    assert re.fullmatch(r"decentral: node [1-3] has waited \d s for node 0 in a step", line)


def test_who_waits_for_a_node_that_has_ended_is_told() -> None:

    def loop(world: World, session: Session) -> str:
        model, optimizer = wrap_linear(session)
        take_step(model, optimizer, world.rank)
        try:
            if world.rank == 0:
                session.join([model])
            if world.rank == 1:
                with session.find_wrapped(model).use_average(20.0):
                    pass
        except LostNeighborError as error:
            return str(error)
        return ""

    joined, averaged, *_ = run_on_ranks(loop)
    reason = r"for all other nodes, but node \d finished after 1 steps"
    assert re.fullmatch(f"node 0 is waiting in decentral.finish_steps {reason}", str(joined))
    assert re.fullmatch(f"node 1 is waiting in decentral.evaluate_averaged {reason}", str(averaged))


def test_the_thread_that_counts_keeps_no_model_alive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a search over models could run out of files, depending on when the thread looks."""
    monkeypatch.setattr(barrier, "LOOK_S", 0.001)

    def loop(world: World, session: Session) -> int:
        for _ in range(6):
            wrap_linear(session)
            sleep(0.05)
        return len(session._list_watchers())

    assert max(run_on_ranks(loop)) <= 2  # type: ignore[type-var, operator]
