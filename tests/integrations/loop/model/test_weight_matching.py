"""Weight matching in the user's own loop."""

from copy import deepcopy
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import decentral
from decentral.errors import ConfigError
from decentral.integrations.loop.session import Session
from decentral.nn import WeightMatching
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.every_method import WIRE
from tests.nn.matched_models import ROWS, around
from tests.support.combinations import for_each

pytestmark = pytest.mark.filterwarnings("ignore:.*keeps its own buffers")
INPUTS = ROWS.double()


def build_copies() -> tuple[list[nn.Module], WeightMatching]:
    """Build three modules with one function and different orders of units."""
    torch.manual_seed(0)
    model = around(lambda m, h: m.norm(h), norm=nn.BatchNorm1d(12)).double()
    model(INPUTS)
    matching, copies = WeightMatching(model, INPUTS), [deepcopy(model) for _ in range(3)]
    for copy in copies:
        copy.load_state_dict(matching.permute(model, {units: units.draw_order() for units in matching.layers}))
    return copies, matching


@for_each(buffers=("local", "average"))
def test_the_matched_average_of_permuted_copies_is_the_original(buffers: Any) -> None:
    copies, matching = build_copies()

    def work(world: World) -> None:
        session, model = Session(world), copies[world.rank].eval()
        before, expected = deepcopy(model.state_dict()), model(INPUTS)
        session.wrap(model, torch.optim.SGD(model.parameters()), synchronize=False, buffers=buffers)
        average = session.find_wrapped(model).use_average
        with average(10, WeightMatching(model, INPUTS)):
            torch.testing.assert_close(model(INPUTS), expected)
        with average(10):
            assert (model(INPUTS) - expected).abs().max() > 0.01
        with (
            pytest.raises(ConfigError, match=r"the same one .* on every rank"),
            average(10, matching if world.rank else None),
        ):
            pass
        torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
        session.close()

    on_ranks(3, work, wire=WIRE)


@for_each(name=("dsgd", "fedavg"))
@pytest.mark.long
def test_permuted_nodes_learn_what_nodes_with_one_order_do_and_resume(name: str) -> None:
    """Momentum or running statistics in a wrong order would show."""
    copies, matching = build_copies()

    def work(world: World) -> None:
        session = Session(world)

        def train(steps: int, given: WeightMatching | None, saved: Any = ()) -> tuple[Tensor, Any]:
            model = deepcopy(copies[world.rank])
            inner, method = torch.optim.SGD(model.parameters(), 0.02, 0.9), {"name": name, "every": 2}
            _, optimizer = session.wrap(model, inner, algorithm=method, synchronize=not given, weight_matching=given)
            parts: Any = model, optimizer, session.find_wrapped(model)
            for part, state in zip(parts, saved, strict=False):
                part.load_state_dict(state)
            for _ in range(steps):
                (model(INPUTS) - INPUTS[:, world.rank :][:, :3]).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
            states = deepcopy([part.state_dict() for part in parts])
            with parts[2].use_average(10):
                return model.eval()(INPUTS), states

        whole = train(7, matching)[0]
        torch.testing.assert_close(whole, train(7, None)[0], rtol=0, atol=1e-12)
        assert torch.equal(whole, train(4, matching, train(3, matching)[1])[0])
        session.close()

    on_ranks(3, work, wire=WIRE)


@pytest.mark.usefixtures("without_launcher")
def test_wrong_arguments_are_refused() -> None:
    (model, *_), matching = build_copies()
    optimizer = torch.optim.SGD(model.parameters())
    decentral.init()
    with pytest.raises(ConfigError, match=r"only to decentral\.evaluate_averaged"):
        decentral.wrap(model, optimizer, algorithm="gradient-tracking", weight_matching=matching)
    decentral.wrap(model, optimizer)
    wrong: Any = True
    with pytest.raises(ConfigError, match="found a bool"), decentral.evaluate_averaged(model, weight_matching=wrong):
        pass
