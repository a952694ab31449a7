"""The optimizers under `decentral.wrap`, on two ranks that are threads."""

from copy import deepcopy
from pathlib import Path

import pytest
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from decentral import optim
from decentral.config import Transport
from decentral.experiment.run import simulate
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from tests.algorithms.contract.ranks import on_ranks
from tests.integrations.loop.conftest import _one_thread  # noqa: F401
from tests.integrations.loop.ordinary_loops import prepared
from tests.optim.cases import CASES
from tests.optim.small_problem import build, differentiate, draw, flat


@pytest.mark.parametrize("case", CASES)
@pytest.mark.long_except("multilayer-lookahead")
def test_a_loop_that_is_saved_and_loaded_is_the_simulator(case: str, tmp_path: Path) -> None:
    ready = prepared(
        tmp_path, "gradient-tracking", optimizer=CASES[case], partition="iid", nodes=2, rounds=8, diagnostics=[]
    )

    def work(world: World) -> Tensor:
        session, batches, saved = Session(world), ready.task.build_batches(world.rank), None
        for steps in (5, 3):
            model = ready.task.build_module()
            for x in model.parameters():
                x.data += world.rank  # the optimizer is made before node 0's model arrives
            inner = build(case, model.parameters())
            model, optimizer = session.wrap(model, inner, algorithm="gradient-tracking", topology="ring")
            parts = model, optimizer, session.find_wrapped(optimizer)
            for part, state in zip(parts, saved or (), strict=False):
                part.load_state_dict(state)
            for _ in range(steps):
                inputs, targets = batches.next()
                optimizer.zero_grad()
                cross_entropy(model(inputs), targets).backward()
                optimizer.step()
            saved = deepcopy([part.state_dict() for part in parts])
        session.close()
        return flat(model)

    expected = simulate(ready, lambda _: None)
    assert all(torch.equal(found, flat(expected[node])) for node, found in enumerate(on_ranks(2, work)))


def test_the_closure_reaches_the_optimizer_within_lookahead() -> None:
    session, one, other = Session(World.single_rank(Transport())), draw(), draw()
    plain, inner = (optim.Lookahead(torch.optim.LBFGS(each.parameters(), max_iter=3), 1) for each in (one, other))
    plain.step(lambda: differentiate(one))
    session.wrap(other, inner)[1].step(lambda: differentiate(other))
    session.close()
    assert torch.equal(flat(one), flat(other))
