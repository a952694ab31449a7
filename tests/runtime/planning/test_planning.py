"""Experiments and `wrap` have one planner: they refuse and accept alike, and connect their ranks alike."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

from decentral.config.loading import validate_sections
from decentral.config.registry import METHODS, class_of
from decentral.errors import ConfigError, Notice
from decentral.integrations.loop.arguments.plans import Planner
from decentral.integrations.loop.session import Session
from decentral.interface.peer import Exchange, ExchangeMessages
from decentral.runtime.launch.world import World
from decentral.runtime.planning import node_plan
from decentral.runtime.planning.consensus_step import ConsensusSteps
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.replica.user_optimizer import UserOptimizer
from decentral.runtime.transport.frames import HEADER_BYTES
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import IN_OWN_LOOPS, NODES, build_settings, prepare_run

CHANGES: dict[str, dict[str, Any]] = {
    "momentum": {"optimizer": {"lr": 0.1, "momentum": 0.9}},
    "survive": {"transport": {"survive": True}},
    "directed": {"topology": "one_peer_exponential"},
}


def plan_for_loop(settings: dict[str, Any]) -> None:
    transport = validate_sections(transport=settings.get("transport", {})).transport
    world = replace(World.single_rank(transport), size=NODES)
    model = nn.Linear(64, 10)
    optimizer = torch.optim.SGD(model.parameters(), **settings["optimizer"])
    flat = FlatModel(model, optimizer)
    local = UserOptimizer(optimizer, flat)
    planner = Planner(world, ConsensusSteps())
    planner.plan(settings["algorithm"], None, settings["topology"], flat, local, True, seed=0, number=0)


def find_refused_key(plan: Callable[[dict[str, Any]], object], settings: dict[str, Any]) -> str | None:
    try:
        plan(settings)
    except ConfigError as error:
        return str(error.at[0]) if error.at else str(error).split(":")[0].split(".")[0]
    return None


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.long_except(every=3)
@pytest.mark.filterwarnings("ignore:.* updates the weights by its own rule", "ignore:.* may drive nodes apart")
def test_experiments_and_loops_refuse_the_same_methods(change: str) -> None:
    refused = {}
    for name in IN_OWN_LOOPS:
        settings = build_settings(name, **{"optimizer": {"lr": 0.1}} | CHANGES[change])
        refused[name] = find_refused_key(prepare_run, settings)
        assert find_refused_key(plan_for_loop, settings) == refused[name], name
    assert None in refused.values()
    assert any(refused.values())


def test_a_method_says_that_it_steps_in_place_of_the_optimizer() -> None:
    with pytest.warns(Notice, match="updates the weights by its own rule; from your SGD it takes momentum=0.9"):
        plan_for_loop({"algorithm": "qg-dsgdm", "topology": "ring", **CHANGES["momentum"]})


def test_much_outer_momentum_on_links_that_change_gets_a_warning() -> None:
    algorithm = {"name": "gasloc", "outer_momentum": 0.9}
    with pytest.warns(UserWarning, match="outer_momentum 0.9 may drive nodes apart"):
        plan_for_loop({"algorithm": algorithm, "optimizer": {"lr": 0.1}, **CHANGES["directed"]})


def test_a_class_is_refused_like_its_name() -> None:
    names = [name for name in METHODS if name not in IN_OWN_LOOPS]
    names = [name for name in names if not class_of(name).uses_torch_ddp]  # these are given by name alone
    for name in names:
        verdicts = set()
        for algorithm in (name, class_of(name)):
            settings = {"algorithm": algorithm, "topology": "ring", "optimizer": {"lr": 0.1}}
            verdicts.add(find_refused_key(plan_for_loop, settings) is None)
        assert len(verdicts) == 1, name


def test_the_class_of_ddp_is_refused() -> None:
    """As the user's own class it would get an ordinary node, which sends nothing."""
    with pytest.raises(ConfigError, match="can only be chosen by name"):
        plan_for_loop({"algorithm": class_of("ddp"), "topology": "ring", "optimizer": {"lr": 0.1}})


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_wrap_gives_the_driver_its_frame_size(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, build_driver = [], node_plan.build_driver

    def record(*args: Any, **kwargs: Any) -> Any:
        sizes.append(kwargs["largest"])
        return build_driver(*args, **kwargs)

    def work(world: World) -> int:
        with closing(Session(world)) as session:
            model = nn.Linear(15, 4, dtype=dtype)
            _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
            model(torch.full((15,), 1.0 + world.rank, dtype=dtype)).sum().backward()
            optimizer.step()
            return session.find_wrapped(model).driver.bytes_sent[world.rank]

    monkeypatch.setattr(node_plan, "build_driver", record)
    assert on_ranks(2, work) == sizes == [HEADER_BYTES + 64 * dtype.itemsize] * 2


def test_frames_may_outgrow_the_receives_that_are_posted_ahead() -> None:
    """A loop has no last round, so no dry run can know its largest frame."""

    def work(world: World) -> None:
        other = (1 - world.rank,)
        with closing(Session(world)) as session:
            model = nn.Linear(3, 1)
            session.wrap(model, torch.optim.SGD(model.parameters(), lr=0.1))
            driver = session.find_wrapped(model).driver
            for round, size in enumerate([4, 4, 1000, 4, 1001, 1000, 50_000, 2]):
                driver.begin_round(round)
                sent = torch.arange(float(size)) + world.rank
                received = driver.answer(Exchange(ExchangeMessages.broadcast((sent,), other, other)))
                assert torch.equal(received[other[0]][0], sent - world.rank + other[0])
                driver.end_round()

    on_ranks(2, work)
