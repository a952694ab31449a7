"""One node's bad step spoils only that node, and what all nodes do is no bad step; ranks are threads."""

from collections.abc import Callable
from dataclasses import dataclass
from time import sleep
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR

from decentral.errors import DivergedError
from decentral.integrations.loop.session import Session
from decentral.runtime.health.change_meter import ChangeMeter
from decentral.runtime.health.spike_guard import BLOCK, BLOCKS, History
from decentral.runtime.launch.world import World
from tests.contract.ranks import on_ranks
from tests.laws.methods import build_wrap_arguments
from tests.wrapping.notices import IGNORE_NOTICES_OF_METHODS
from tests.wrapping.test_survival import SETTINGS, SURVIVING

pytestmark = IGNORE_NOTICES_OF_METHODS

NODES, VICTIM, EPOCH = 3, 1, 40


@dataclass
class Pass:
    """What a test may change between the backward pass and the step."""

    rank: int
    epoch: int
    number: int  # of this process's passes in the epoch
    model: nn.Linear


@dataclass
class Outcome:
    loss: float
    largest_weight: float  # that the node has had after any step


def train(
    name: str, disturb: Callable[[Pass], None], *, survive: bool = True, rate: Callable[[int], float] = lambda _: 1.0
) -> list[Outcome]:
    """Train until all nodes have averaged together after the third epoch; the right weights are all 1."""

    def work(world: World) -> Outcome:
        session, generator = Session(world), torch.Generator().manual_seed(world.rank)
        model = nn.Linear(6, 1, bias=False)
        arguments = build_wrap_arguments(name, **SETTINGS.get(name, {}))
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.03), **arguments)
        wrapped, scheduler, largest = session.find_wrapped(model), LambdaLR(optimizer, rate), 0.0
        for epoch in range(200):
            for number, _ in enumerate(optimizer.steps(EPOCH, scheduler=scheduler)):
                inputs, noise = torch.randn(16, 6, generator=generator), torch.randn(16, 1, generator=generator)

                def closure(inputs: Any = inputs, noise: Any = noise, at: Any = (epoch, number)) -> None:
                    optimizer.zero_grad()
                    (model(inputs) - inputs.sum(1, keepdim=True) - noise).square().mean().backward()
                    with torch.no_grad():
                        disturb(Pass(world.rank, *at, model))

                optimizer.step(closure)
                largest = max(largest, float(model.weight.detach().abs().max()))
                sleep(0.002)
            with wrapped.use_average(20.0):
                loss = float((model.weight.detach() - 1).square().sum())
            if epoch >= 2 and wrapped.average.node_count == NODES:
                break
        session.close()
        return Outcome(loss, largest)

    return on_ranks(NODES, work, wire="shared-memory", survive=survive)


def spoil_once(harm: Callable[[nn.Linear], object]) -> Callable[[Pass], None]:
    harms = [harm]

    def disturb(at: Pass) -> None:
        if harms and at.rank == VICTIM and at.epoch >= 1:
            harms.pop()(at.model)

    return disturb


HARMS: dict[str, Callable[[Any], object]] = {
    "gradient": lambda model: model.weight.grad.mul_(1e5),
    "weights": lambda model: model.weight.mul_(1000),
    "one number": lambda model: model.weight[0, 3].fill_(500),
    "nan": lambda model: model.weight.grad.fill_(torch.nan),
}


def list_lines(caplog: pytest.LogCaptureFixture, event: str) -> list[str]:
    return [record.getMessage() for record in caplog.records if vars(record).get("event") == event]


@pytest.mark.parametrize("harm", ["gradient", "weights"])
@pytest.mark.parametrize("name", SURVIVING)
@pytest.mark.long_except("streaming-gradient", "dsgd-weights", "gradient-tracking-gradient")
def test_a_bad_step_reaches_no_other_node(name: str, harm: str, caplog: pytest.LogCaptureFixture) -> None:
    outcomes = train(name, spoil_once(HARMS[harm]))
    assert max(outcome.largest_weight for node, outcome in enumerate(outcomes) if node != VICTIM) < 5
    assert outcomes[VICTIM].loss < 12  # as at the start at worst
    (line,) = list_lines(caplog, "node_left_out")
    assert line.startswith(f"node {VICTIM} is left out")
    assert "times as large as any recent one" in line


@pytest.mark.parametrize("harm", ["one number", "nan"])
@pytest.mark.parametrize("order", ["adapt-while-communicate", "combine-then-adapt"])
@pytest.mark.long_except("adapt-while-communicate-nan")
def test_the_order_of_mixing_hides_no_bad_step(
    order: str, harm: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(SETTINGS, "dsgd", {"algorithm": {"name": "dsgd", "order": order}})
    assert train("dsgd", spoil_once(HARMS[harm]))[VICTIM].loss < 0.2
    assert "most others show nothing like it" in list_lines(caplog, "node_left_out")[0]


@pytest.mark.parametrize("name", ["dsgd", "streaming"])
@pytest.mark.long_except("dsgd")
def test_without_survive_the_job_names_the_node(name: str, caplog: pytest.LogCaptureFixture) -> None:
    train(name, spoil_once(HARMS["gradient"]), survive=False)
    (line,) = list_lines(caplog, "spike")
    assert line.startswith(f"node {VICTIM} has had a spike")


@pytest.mark.long
def test_a_node_that_has_spikes_again_and_again_ends() -> None:
    def disturb(at: Pass) -> None:
        if at.rank == VICTIM and at.epoch >= 1:
            HARMS["gradient"](at.model)

    with pytest.raises(DivergedError, match="node 1 has had 4 spikes in a row"):
        train("dsgd", disturb)


def shift_all(at: Pass) -> None:
    if (at.epoch, at.number) == (2, 0):
        at.model.weight.add_(100)


@pytest.mark.parametrize("survive", [True, False])
@pytest.mark.parametrize("event", ["warm-up", "restart", "new weights"])
@pytest.mark.parametrize("name", ["dsgd", "streaming", "choco", "ad-psgd"])
@pytest.mark.long_except("streaming-warm-up-True", "dsgd-new weights-True", "dsgd-restart-False")
def test_what_all_nodes_do_raises_no_alarm(
    name: str, event: str, survive: bool, caplog: pytest.LogCaptureFixture
) -> None:
    rates = {"warm-up": lambda step: min(1e-8 * 4**step, 1), "restart": lambda step: 1e-5 if step < 90 else 1}
    train(
        name,
        shift_all if event == "new weights" else lambda _: None,
        survive=survive,
        rate=rates.get(event, lambda _: 1),
    )
    assert list_lines(caplog, "node_left_out") + list_lines(caplog, "spike") == []


def test_a_hundredfold_change_is_a_jump_and_a_rare_one_of_earlier_size_is_none() -> None:
    history, generator = History(), torch.Generator().manual_seed(0)
    for size in 1 + torch.rand(BLOCK * BLOCKS, generator=generator):
        history.add(float(size))
    assert 10 * 1.5 < history.limit < 100 * 1
    for _ in range(BLOCK * BLOCKS):
        history.add(1e-6)
    assert 2 < history.limit < 10


def test_a_model_that_diverges_by_degrees_makes_a_jump() -> None:
    history, size = History(), 1.0
    for _ in range(BLOCK * BLOCKS + 7):
        history.add(size)
    while size <= history.limit and size < 1e4:
        history.add(size)
        size *= 1.5
    assert size < 1e4


@pytest.mark.parametrize("place", [0, 50_000, 100_002])
def test_a_thorough_sketch_sees_any_number_and_keeps_distances(place: int) -> None:
    generator = torch.Generator().manual_seed(0)
    x, step = torch.randn(2, 100_003, generator=generator)
    meter = ChangeMeter([100_003], x.device, is_thorough=True)
    with torch.autocast("cpu"):
        before = meter.sketch(x)
        assert torch.dist(meter.sketch(x + 1e-3 * step), before) == pytest.approx(1e-3 * step.norm(), rel=0.25)
        x[place] += 7
        assert torch.dist(meter.sketch(x), before) == pytest.approx(7, rel=1e-3)
