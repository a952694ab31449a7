"""One node's bad step spoils only that node, and what all nodes do is no bad step; ranks are threads."""

from collections.abc import Callable
from dataclasses import dataclass
from threading import Barrier, Event
from time import sleep
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed import HashStore
from torch.optim.lr_scheduler import LambdaLR

from decentral.errors import DivergedError
from decentral.integrations.loop.session import Session
from decentral.runtime import pieces
from decentral.runtime.coordination.reports import Jump, Report, Reports
from decentral.runtime.health.change_meter import ChangeMeter
from decentral.runtime.health.corroboration import Corroboration
from decentral.runtime.health.spike_guard import BLOCK, BLOCKS, MODEL, History
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.surviving_loops import SURVIVING
from tests.runtime.health.logged_lines import list_lines
from tests.support.event_log import EventLog

pytestmark = IGNORE_NOTICES_OF_METHODS

NODES, VICTIM, EPOCH = 3, 1, 16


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
    name: str,
    disturb: Callable[[Pass], None],
    *,
    survive: bool = True,
    rate: Callable[[int], float] = lambda _: 1.0,
    is_done: Callable[[], bool] = lambda: True,
    epochs: int = 3,
    **settings: object,
) -> list[Outcome]:
    """Train for some epochs, and on until `is_done` and all nodes have averaged together, or one has diverged.

    The right weights are all 1.
    """
    has_diverged = Event()
    is_last: dict[int, bool] = {}  # by epoch; the first rank to end it decides for all

    def train_rank(world: World) -> Outcome:
        session, generator = Session(world), torch.Generator().manual_seed(world.rank)
        model = nn.Linear(6, 1, bias=False)
        arguments = build_wrap_arguments(name, **settings)
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.03), **arguments)
        wrapped, scheduler, largest = session.find_wrapped(model), LambdaLR(optimizer, rate), 0.0
        membership = getattr(wrapped.driver, "membership", None)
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
                sleep(0.02 if membership and membership.lost else 0.002)  # few steps pass until a node is back
            with wrapped.use_average(20.0):
                loss = float((model.weight.detach() - 1).square().sum())
            may_end = epoch + 1 >= epochs and wrapped.average.node_count == NODES and is_done()
            if is_last.setdefault(epoch, may_end or has_diverged.is_set()):
                break
        session.close()
        return Outcome(loss, largest)

    def work(world: World) -> Outcome:
        try:
            return train_rank(world)
        except DivergedError:
            has_diverged.set()
            raise

    return on_ranks(NODES, work, wire="shared-memory", survive=survive)


def train_with_a_bad_step(name: str, harm: str, *, survive: bool = True, **settings: object) -> list[Outcome]:
    """Spoil one step of the victim, once it has taken enough of them to know their usual size."""
    steps: set[tuple[int, int]] = set()  # some methods make two passes in a step
    is_spoiled = Event()

    def disturb(at: Pass) -> None:
        if at.rank != VICTIM or is_spoiled.is_set():
            return
        steps.add((at.epoch, at.number))
        if len(steps) > EPOCH:
            HARMS[harm](at.model)
            is_spoiled.set()

    return train(name, disturb, survive=survive, is_done=is_spoiled.is_set, **settings)


HARMS: dict[str, Callable[[Any], object]] = {
    "gradient": lambda model: model.weight.grad.mul_(1e5),
    "weights": lambda model: model.weight.mul_(1000),
    "one number": lambda model: model.weight[0, 3].fill_(500),
    "nan": lambda model: model.weight.grad.fill_(torch.nan),
}


@pytest.mark.parametrize("harm", ["gradient", "weights"])
@pytest.mark.parametrize("name", SURVIVING)
@pytest.mark.long_except("streaming-weights", "gradient-tracking-gradient")
def test_a_bad_step_reaches_no_other_node(name: str, harm: str, event_log: EventLog) -> None:
    outcomes = train_with_a_bad_step(name, harm)
    assert max(outcome.largest_weight for node, outcome in enumerate(outcomes) if node != VICTIM) < 5
    assert outcomes[VICTIM].loss < 12  # as at the start at worst
    (line,) = list_lines(event_log, "node_left_out")
    assert line.startswith(f"node {VICTIM} was evicted")
    assert "times as large as any recent one" in line


@pytest.mark.parametrize("harm", ["one number", "nan"])
@pytest.mark.parametrize("order", ["adapt-while-communicate", "combine-then-adapt"])
@pytest.mark.long_except("adapt-while-communicate-nan")
def test_the_order_of_mixing_hides_no_bad_step(order: str, harm: str, event_log: EventLog) -> None:
    assert train_with_a_bad_step("dsgd", harm, algorithm={"name": "dsgd", "order": order})[VICTIM].loss < 0.2
    assert "most other nodes show nothing like it" in list_lines(event_log, "node_left_out")[0]


@pytest.mark.parametrize("name", ["dsgd", "streaming"])
@pytest.mark.long_except("dsgd")
def test_without_survive_the_job_names_the_node(name: str, event_log: EventLog) -> None:
    train_with_a_bad_step(name, "gradient", survive=False)
    (line,) = list_lines(event_log, "spike")
    assert line.startswith(f"node {VICTIM} had a spike")


def test_a_bad_step_is_seen_where_pieces_are_stepped_as_they_are_sent(
    event_log: EventLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pieces, "LARGE_BYTES", 8)
    monkeypatch.setattr(pieces, "PIECE_BYTES", 8)
    train_with_a_bad_step("qg-dsgdm", "gradient", survive=False)
    assert f"node {VICTIM}" in list_lines(event_log, "spike")[0]


@pytest.mark.parametrize(("their_jump", "is_accepted"), [(None, True), (Jump(5.0, 2), False)])
def test_a_spike_is_not_excused_by_the_limits_that_it_has_raised(their_jump: Jump | None, is_accepted: bool) -> None:
    reports = Reports(HashStore(), 0, NODES)
    for node in (0, 2):
        reports.write(node, Report("host", usual={MODEL: 150.0}, jumps={MODEL: their_jump} if their_jump else {}))
    corroboration = Corroboration(reports, MODEL, Jump(100.0, 1), None, lambda: (0, 2))
    assert corroboration.decide(is_final=True) is is_accepted


@pytest.mark.long
def test_a_node_that_has_spikes_again_and_again_ends() -> None:
    def disturb(at: Pass) -> None:
        if at.rank == VICTIM and at.epoch >= 1:
            HARMS["gradient"](at.model)

    with pytest.raises(DivergedError, match="node 1 has had 4 spikes in a row"):
        train("dsgd", disturb)


@pytest.mark.parametrize("survive", [True, False])
@pytest.mark.parametrize("event", ["warm-up", "restart", "new weights"])
@pytest.mark.parametrize("name", ["dsgd", "streaming", "choco", "ad-psgd"])
@pytest.mark.long_except("streaming-warm-up-True", "dsgd-new weights-True", "dsgd-restart-False")
def test_what_all_nodes_do_raises_no_alarm(name: str, event: str, survive: bool, event_log: EventLog) -> None:
    together = Barrier(NODES, timeout=60)  # or the others might take all steps of an asynchronous node

    def shift_all(at: Pass) -> None:
        if event == "new weights" and (at.epoch, at.number) == (2, 0):
            together.wait()
            at.model.weight.add_(100)

    rates = {
        "warm-up": lambda step: min(1e-8 * 4**step, 1),
        "restart": lambda step: 1e-5 if step < 2 * EPOCH + 3 else 1,
    }
    epochs = 2 if event == "warm-up" else 3  # the warm-up ends within the first
    train(name, shift_all, survive=survive, rate=rates.get(event, lambda _: 1), epochs=epochs)
    assert list_lines(event_log, "node_left_out") + list_lines(event_log, "spike") == []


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
