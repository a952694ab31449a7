"""Parameters that accelerators want aligned: copies of the vector's blocks, with which a node learns the same."""

from copy import deepcopy
from pathlib import Path
from typing import Any, get_args

import pytest
import torch
from torch import Tensor, nn

from decentral.algorithms.gossip.dsgd import Order
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.runtime import parameter_views
from decentral.runtime.launch.world import World
from decentral.runtime.parameter_views import ALIGNMENT
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.every_method import WIRE
from tests.integrations.loop.methods import COMPRESSED, CORRECTED, OWNING, TwoGradients
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS
from tests.integrations.loop.ordinary_loops import NODES, prepared

STEPS = 4
CHOSEN: dict[str, Any] = {
    **{f"dsgd {order}": {"name": "dsgd", "order": order} for order in get_args(Order)},
    "d2": CORRECTED["d2"],
    "choco": COMPRESSED["choco"],
    "econtrol": OWNING["econtrol"],
    "two gradients a round": TwoGradients,
}


def are_aligned(model: nn.Module) -> bool:
    return all(parameter.data_ptr() % ALIGNMENT == 0 for parameter in model.parameters())


def train(algorithm: Any) -> list[tuple[Tensor, Tensor, bool]]:
    """Train on every rank; return its model, the average's output, and whether all parameters were aligned."""

    torch.manual_seed(0)
    initial = nn.Sequential(nn.Linear(5, 3), nn.Tanh(), nn.Linear(3, 2), nn.Linear(2, 1))

    def work(world: World) -> tuple[Tensor, Tensor, bool]:
        session, inputs, module = Session(world), torch.ones(4, 5) + world.rank, deepcopy(initial)
        model, optimizer = session.wrap(module, torch.optim.SGD(module.parameters(), lr=0.1), algorithm=algorithm)
        aligned = []
        for _ in range(STEPS):
            model(inputs).square().mean().backward()
            aligned.append(are_aligned(model))
            optimizer.step()
            optimizer.zero_grad()
            for parameter in model.parameters():
                parameter.data.clamp_(-0.4, 0.4)  # as users clip weights; torch counts it as no change
        with session.find_wrapped(model).use_average(patience_s=30):
            average = model(inputs).detach()
        session.close()
        return flat_parameters(model), average, all(aligned)

    return on_ranks(NODES, work, wire=WIRE)


@pytest.mark.long_except("dsgd adapt-while-communicate")
@IGNORE_NOTICES_OF_METHODS
@pytest.mark.parametrize("algorithm", CHOSEN.values(), ids=CHOSEN)
def test_a_wrapped_loop_learns_the_same(algorithm: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = train(algorithm)
    monkeypatch.setattr(parameter_views, "needs_alignment", lambda _: True)
    found = train(algorithm)
    assert [aligned for *_, aligned in expected] == [False] * NODES
    assert [aligned for *_, aligned in found] == [True] * NODES
    for one, other in zip(found, expected, strict=True):
        assert torch.equal(one[0], other[0])
        assert torch.equal(one[1], other[1])


def test_a_simulation_learns_the_same(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    ready = prepared(tmp_path, "dsgd", rounds=STEPS, model={"name": "mlp", "hidden": [33]})
    expected = [flat_parameters(module) for module in simulate(ready, lambda _: None).values()]
    monkeypatch.setattr(parameter_views, "needs_alignment", lambda _: True)
    modules = simulate(ready, lambda _: None)
    assert all(map(are_aligned, modules.values()))
    assert all(torch.equal(flat_parameters(modules[node]), expected[node]) for node in range(NODES))
