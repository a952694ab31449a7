"""A job with empty places trains as one that has only its nodes."""

from dataclasses import replace

import pytest
import torch
from torch import nn

from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks


def test_the_rate_of_adam_goes_by_the_nodes_that_train(monkeypatch: pytest.MonkeyPatch) -> None:
    """`streaming` multiplies it by 0.2 n^(1/3); the outer momentum may add a quarter to the first step."""

    def work(world: World) -> float:
        transport = world.transport.model_copy(update={"vacant": [*range(1, 8)]})
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        session = Session(replace(world, size=8, transport=transport))
        adam = torch.optim.Adam(model.parameters(), lr=1.0)
        method = {"name": "streaming", "outer_momentum": "auto"}
        wrapped, optimizer = session.wrap(model, adam, algorithm=method, topology="auto")
        wrapped(torch.ones(1)).sum().backward()
        optimizer.step()
        with pytest.warns(UserWarning, match="nodes exchanged nothing"):
            session.close()
        return model.weight.item()

    monkeypatch.setattr("decentral.algorithms.updates.inner_step.GROWTH_STEPS", 1)
    (weight,) = on_ranks(1, work, wire="auto", survive=True)
    assert 0.199 < -weight < 0.251
