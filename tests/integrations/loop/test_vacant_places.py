"""A job with empty places trains as one that has only its nodes."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from decentral import EpochSampler
from decentral.errors import ConfigError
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


def test_a_partition_over_empty_places_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    data = list(range(16))

    def work(world: World) -> list[int]:
        transport = world.transport.model_copy(update={"vacant": [1, 2, 3]})
        model = nn.Linear(1, 1)
        session = Session(replace(world, size=4, transport=transport))
        monkeypatch.setattr("decentral.integrations.loop.job._session", session)
        _, optimizer = session.wrap(model, torch.optim.SGD(model.parameters()), algorithm="streaming", topology="auto")
        with pytest.raises(ConfigError, match=r"^found a DistributedSampler in a job with empty slots.*EpochSampler"):
            next(optimizer.epoch(DataLoader(data, sampler=DistributedSampler(data, 4, 0)), 0))
        seen = []
        for batch in optimizer.epoch(DataLoader(data, batch_sampler=EpochSampler(data, 4)), 0):
            seen += batch.tolist()
            model(torch.ones(1)).sum().backward()
            optimizer.step()
        with pytest.warns(UserWarning, match="nodes exchanged nothing"):
            session.close()
        return sorted(seen)

    assert on_ranks(1, work, wire="auto", survive=True) == [data]
