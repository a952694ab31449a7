"""A wrapped loop goes on without a rank, and takes it back; ranks are threads, and one dies by closing its links."""

from typing import Any

import pytest
import torch
from torch import nn

from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.surviving_loops import SURVIVING, check_survival

pytestmark = IGNORE_NOTICES_OF_METHODS

QUICK = ("choco", "ad-psgd")


@pytest.mark.parametrize(
    "name", [name if name in QUICK else pytest.param(name, marks=pytest.mark.long) for name in SURVIVING]
)
def test_the_others_go_on_and_a_restarted_script_takes_over_from_a_neighbor(name: str) -> None:
    check_survival(name, "cpu", "shared-memory")


def test_what_needs_every_rank_is_refused() -> None:
    def work(world: World) -> None:
        session, models = Session(world), [nn.Linear(2, 2) for _ in range(2)]
        optimizers: list[Any] = [torch.optim.SGD(model.parameters(), 0.1) for model in models]
        with pytest.raises(ConfigError, match="needs every node"):
            session.wrap(models[0], optimizers[0], algorithm="allreduce")
        session.wrap(models[0], optimizers[0])
        with pytest.raises(ConfigError, match="a fault-tolerant job trains one model"):
            session.wrap(models[1], optimizers[1])
        with pytest.raises(ConfigError, match="cannot be combined with `survive`"):
            session.join(models[:1])
        session.close()

    on_ranks(2, work, wire="shared-memory", survive=True)
