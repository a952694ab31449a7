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
from decentral.runtime.survival.protocol.liveness import Liveness
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.methods import build_wrap_arguments
from tests.integrations.loop.every_method import WIRE
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.surviving_loops import SURVIVING

pytestmark = IGNORE_NOTICES_OF_METHODS

KEEP_THEIR_LINKS = {"relay-sgd", "epidemic", "sgp", "async-gradient-push"}
"""They have trees, or links that change or have one direction; token methods have their walks."""


def train(world: World, name: str, pulls: dict[int, float]) -> None:
    """Record how far a node has moved to the other end's optimum, after it has linked around the middle.

    The middle dies at once. Each node wants a weight of its own to be 2 or more, and the others 0, where all begin.
    """
    session = Session(replace(world, transport=world.transport.model_copy(update={"heal": True})))
    model, inputs = nn.Linear(6, 1, bias=False), torch.eye(6)
    nn.init.zeros_(model.weight)
    arguments = build_wrap_arguments(name) | {"topology": nx.path_graph(3)}
    _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters(), 0.03), **arguments)
    wrapped, bridged = session.find_wrapped(model), 0
    membership = wrapped.driver.membership
    assert membership is not None
    for _ in optimizer.steps(3000):
        optimizer.zero_grad()
        optimizer.step(lambda: (model(inputs) - (2 + world.rank) * inputs[:, [world.rank]]).square().sum().backward())
        if (bridged := bridged + (2 - world.rank in wrapped.driver.linked_nodes)) > 10:
            pulls[world.rank] = max(model.weight[0, 2 - world.rank].item(), pulls[world.rank])
        if world.rank == 1 or min(pulls.values()) > 0.25:
            break
        sleep(0.002 if bridged else 0.02)
    membership.leave("it was killed")
    wrapped.driver.close(graceful=False)
    wrapped.replica.end("it was killed")  # so that the session reports no end in peace
    session.close()
    Liveness(world.store).declare_dead(world.rank)  # as its supervisor does


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.long] * (name != "dsgd")) for name in SURVIVING]
)
def test_the_ends_learn_from_each_other(name: str) -> None:
    pulls = {0: 0.0, 2: 0.0}
    if name in KEEP_THEIR_LINKS or name in TOKEN_METHODS:
        with pytest.raises(ConfigError, match="heal"):
            on_ranks(3, lambda world: train(world, name, pulls), wire=WIRE, survive=True)
        return
    on_ranks(3, lambda world: train(world, name, pulls), wire=WIRE, survive=True)
    assert min(pulls.values()) > 0.25
