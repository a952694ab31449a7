"""The ends of a path mix around its dead middle, with every method that says so; ranks are threads."""

from dataclasses import replace
from time import sleep

import networkx as nx
import pytest
import torch
from torch import nn

from decentral.algorithms import TOKEN_METHODS
from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from decentral.runtime.transport.survival.liveness import Liveness
from tests.contract.ranks import on_ranks
from tests.laws.methods import build_wrap_arguments
from tests.wrapping.notices import IGNORE_NOTICES_OF_METHODS
from tests.wrapping.test_survival import SURVIVING

pytestmark = IGNORE_NOTICES_OF_METHODS

KEEP_THEIR_LINKS = {"relay-sgd", "epidemic", "sgp", "async-gradient-push"}
"""They have trees, or links that change or have one direction; token methods have their walks."""


def train(world: World, name: str, pulls: dict[int, float]) -> None:
    """Record how far a node is from its own optimum, long after it has linked around the middle, which dies at once."""
    session = Session(replace(world, transport=world.transport.model_copy(update={"heal": True})))
    model, generator = nn.Linear(6, 1, bias=False), torch.Generator().manual_seed(world.rank)
    arguments = build_wrap_arguments(name) | {"topology": nx.path_graph(3)}
    _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.03), **arguments)
    wrapped, bridged = session.find_wrapped(model), 0
    membership = wrapped.driver.membership
    assert membership is not None
    for _ in optimizer.steps(3000):
        inputs = torch.randn(16, 6, generator=generator)
        optimizer.zero_grad()
        optimizer.step(lambda inputs=inputs: (model(inputs) - world.rank * inputs[:, :1]).square().mean().backward())
        if (bridged := bridged + (2 - world.rank in wrapped.driver.linked_nodes)) > 120:
            pulls[world.rank] = max(abs(model.weight[0, 0].item() - world.rank), pulls[world.rank])
        if world.rank == 1 or min(pulls.values()) > 0.25:
            break
        sleep(0.002)
    membership.leave("it was killed")
    wrapped.driver.close(graceful=False)
    wrapped.rounds.end("it was killed")  # so that the session reports no end in peace
    session.close()
    Liveness(world.store).declare_dead(world.rank)  # as its supervisor does


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name != "dsgd")) for name in SURVIVING]
)
def test_the_ends_learn_from_each_other(name: str) -> None:
    pulls = {0: 0.0, 2: 0.0}
    if name in KEEP_THEIR_LINKS or name in TOKEN_METHODS:
        with pytest.raises(ConfigError, match="heal"):
            on_ranks(3, lambda world: train(world, name, pulls), survive=True)
        return
    on_ranks(3, lambda world: train(world, name, pulls), survive=True)
    assert min(pulls.values()) > 0.25
