"""A loop of the user's own, with agreement and a rate that follows, learns what the simulator learns."""

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.nn.functional import cross_entropy

from decentral.errors import Notice
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.integrations.loop.steps.batch_agreement import agree_between_steps
from decentral.optim.batch_scaling import compute_lr_factor
from decentral.optim.batch_sizes import NormTest
from decentral.runtime.launch.world import World
from decentral.seeding import GLOBAL_GENERATOR_LOCK
from tests.algorithms.contract.ranks import on_ranks
from tests.experiment.checkpoint.runs import Place
from tests.experiment.preparation.local_settings.batch_size_runs import AGREED, BASE, FOLLOWS, prepare, run


@pytest.mark.parametrize(
    ("algorithm", "wire"),
    [
        ({"name": "dsgd", "order": "combine-then-adapt"}, "gloo"),
        pytest.param("gradient-tracking", "shared-memory", marks=pytest.mark.long),
        pytest.param("dsgd", "colored", marks=pytest.mark.long),
        pytest.param("allreduce", "shared-memory", marks=pytest.mark.long),
    ],
)
@pytest.mark.filterwarnings("ignore:node . is at learning rate")  # each rate follows its node's batch size
def test_a_loop_equals_the_simulator(tmp_path: Path, algorithm: Any, wire: str) -> None:
    place = Place(tmp_path, **BASE)
    with pytest.warns(Notice, match=r"the learning rate is lr \* \(batch size"):
        ready = prepare(place, adaptive_batch=AGREED, optimizer=FOLLOWS, algorithm=algorithm, rounds=8)
    rows, models = run(ready)

    def work(world: World) -> tuple[torch.Tensor, int]:
        session, model, sizes = Session(world), ready.task.build_module(), NormTest(4, 64, eta=0.7)
        sgd = torch.optim.SGD(model.parameters(), lr=0.02)
        _, optimizer = session.wrap(model, sgd, algorithm=algorithm, topology="ring")
        wrapped, batches = session.find_wrapped(optimizer), iter(ready.task.build_batches(world.rank).next, None)
        for step in range(1, 9):
            saved, sizes = sizes.state_dict(), NormTest(4, 64, eta=0.7)  # as if resumed
            sizes.load_state_dict(saved)
            inputs, targets = next(sizes.merge(batches))
            optimizer.param_groups[0]["lr"] = 0.02 * compute_lr_factor(optimizer, sizes.size, 4)
            cross_entropy(model(inputs), targets).backward()  # type: ignore[no-untyped-call]
            with GLOBAL_GENERATOR_LOCK:  # ranks are threads here, and the choice of attention kernels is global
                sizes.observe(model, cross_entropy, inputs, targets)
            optimizer.step()
            optimizer.zero_grad()
            if step % 3 == 0:
                sizes.step(agree_between_steps(wrapped, sizes.wanted))
        session.close()
        return flat_parameters(model), wrapped.driver.bytes_sent[world.rank]

    ours, sent = zip(*on_ranks(4, work, wire=wire), strict=True)
    torch.testing.assert_close(torch.stack(ours), models, rtol=0, atol=1e-6 if algorithm == "allreduce" else 0)
    assert [*sent] == rows[-1].bytes_sent
