"""A job resumes from the newest checkpoint of any node, also with other nodes or another plan; ranks are threads."""

from collections.abc import Sequence
from copy import deepcopy
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from time import sleep
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ExponentialLR

from decentral.config.registry import METHODS
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.registry_script import ELSEWHERE, REFUSALS

pytestmark = [
    IGNORE_NOTICES_OF_METHODS,
    pytest.mark.filterwarnings("ignore:the checkpoint is from a job with"),
    pytest.mark.filterwarnings("ignore:ranks have different weights"),
]

EPOCH, RATE, DECAY = 4, 0.01, 0.99
MARK = 50.0
"""The weights of the newest checkpoints; a few steps move them little, and no others are near."""


@dataclass
class Outcome:
    checkpoints: list[Any]  # after each epoch
    rates: dict[int, float]  # by step
    average: Tensor


def run(
    arguments: dict[str, Any], epochs: int, loads: Sequence[Any], *, survive: bool = False, delay_s: float = 0.0
) -> list[Outcome]:
    """Train a node for each entry of `loads`, which is its checkpoint or None; one that has it is late by a delay."""

    def work(world: World) -> Outcome:
        session, model = Session(world), nn.Linear(3, 1, bias=False)
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), RATE), **arguments)
        wrapped, scheduler = session.find_wrapped(model), ExponentialLR(optimizer, DECAY)
        holders: list[Any] = [model, optimizer, scheduler, wrapped]
        for holder, state in zip(holders, loads[world.rank] or (), strict=False):
            holder.load_state_dict(state)
        sleep(delay_s if loads[world.rank] else 0)
        checkpoints, rates = [], {}
        for epoch in range(epochs):
            for step in optimizer.steps(EPOCH, epoch=epoch, scheduler=scheduler):
                rates[step] = optimizer.param_groups[0]["lr"]
                optimizer.zero_grad()
                optimizer.step(lambda: (model(torch.ones(3)) * (1 + world.rank)).backward())  # type: ignore[no-untyped-call]
            if epoch == 1 and not any(loads):
                model.load_state_dict({"weight": torch.full((1, 3), MARK)})
            checkpoints.append(deepcopy([holder.state_dict() for holder in holders]))
        with wrapped.use_average(20.0):
            average = model.weight.detach().clone()
        session.close()
        return Outcome(checkpoints, rates, average)

    return on_ranks(len(loads), work, wire="shared-memory", survive=survive)


def check_resumed(outcomes: list[Outcome]) -> None:
    steps = {step for outcome in outcomes for step in outcome.rates}
    assert min(steps) == 2 * EPOCH
    assert max(steps) < 3 * EPOCH
    for outcome in outcomes:
        assert outcome.rates == pytest.approx({step: RATE * DECAY**step for step in outcome.rates})
        assert (outcome.average - MARK).abs().max() < 0.1 * MARK


CASES = {"lost and older": [None, 1, 0], "more nodes": [1, 1, 1, None, None], "fewer nodes": [1, 1]}
"""For each node, the epoch of its checkpoint."""
NAMES = [name for name in METHODS if name not in REFUSALS | ELSEWHERE]
OTHER_SIZES = dict(zip(NAMES, cycle(("fewer nodes", "more nodes")))) | {
    "streaming": "more nodes",
    "choco": "fewer nodes",
    "robust": "more nodes",  # two nodes have no honest majority
}
"""The methods take turns: with any other number of nodes, the state of the algorithm begins anew."""


@pytest.mark.filterwarnings("ignore:.*state that belongs to different weights")
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.long_except("streaming", "choco")
def test_all_nodes_go_on_from_the_newest_state(name: str) -> None:
    arguments = build_wrap_arguments(name)
    saved = run(arguments, 2, [None] * 3)
    for case in ("lost and older", OTHER_SIZES[name]):
        loads = [None if epoch is None else saved[node].checkpoints[epoch] for node, epoch in enumerate(CASES[case])]
        check_resumed(run(arguments, 3, deepcopy(loads)))


@pytest.mark.filterwarnings("ignore:.*state that belongs to different weights")
def test_a_node_without_a_checkpoint_waits_for_one_that_has_loaded() -> None:
    saved = run({}, 2, [None] * 2, survive=True)
    check_resumed(run({}, 3, [None, saved[1].checkpoints[1]], survive=True, delay_s=0.8))


def test_a_state_of_another_plan_gives_its_step(tmp_path: Path) -> None:
    (file := tmp_path / "plan.yaml").write_text("nodes: 3\ngroups: [[0, 1], [1, 2]]\n")
    saved = run({"algorithm": "streaming", "topology": str(file)}, 2, [None] * 3)
    with pytest.warns(UserWarning, match="the checkpoint is from a job with another plan"):
        outcomes = run({"algorithm": "streaming", "topology": "auto"}, 3, [each.checkpoints[1] for each in saved])
    check_resumed(outcomes)
