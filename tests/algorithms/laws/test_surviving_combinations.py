"""Groups, and outer steps with compressed messages, go on without a node that has died."""

from time import sleep
from typing import Any

import pytest
import torch
from torch import Tensor

from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.experiment.tasks.objective import flat_parameters
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.liveness import Liveness
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.laws.combinations import CHOICES, Section, build_combination, describe
from tests.algorithms.laws.methods import prepare_run
from tests.integrations.loop.every_method import Loop
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS

MESSAGES: list[Section] = [{}, {"compression": "bf16"}, {"compression": "sign", "consensus_step": 0.4}]
GROUPS = [
    {"name": "hierarchical", "group": group, "between": between, **messages}
    for group in CHOICES["group"]
    for between in CHOICES["between"]
    for messages in MESSAGES
]
GROUPS += [{"name": "hierarchical", "group": 2, "order": "adapt-while-communicate", "every": 2, **m} for m in MESSAGES]
OUTER_STEPS = [
    {**method, "every": 2, **messages}
    for method in ({"name": "slowmo", "average": "none"}, {"name": "gasloc", "outer_momentum": 0.5}, {"name": "noloco"})
    for messages in MESSAGES
]
SCHEDULED: list[Section] = [
    {"name": "dsgd", "mixer": "scheduled-streams"},
    {"name": "streaming", "schedule": {"fragments_per_step": 0.5, "delay": 1}, "bits": 4, "outer_momentum": 0.3},
    {"name": "hierarchical", "group": 2, "mixer": "scheduled-streams"},
]
CRASHES: dict[str, dict[str, Any]] = {
    "leader": {"node": 0, "from_s": 4.5},
    "member": {"node": 1, "from_s": 4.5},
    "member comes back": {"node": 1, "from_s": 4.5, "until_s": 9.5},
}


@pytest.mark.long_except(every=23)
@pytest.mark.parametrize("crash", CRASHES)
@pytest.mark.parametrize("section", GROUPS + OUTER_STEPS + SCHEDULED, ids=describe)
def test_the_others_go_on_in_the_simulator(section: Section, crash: str) -> None:
    group, clock = section.get("group", 1), {"gradient_s": 1.0, "crashes": [CRASHES[crash]]}
    settings = {"nodes": 3 * group, "topology": "ring", "rounds": 15, "evaluate_every": 5, "optimizer": {"lr": 0.2}}
    evaluations: list[Evaluation] = []
    run = prepare_run(build_combination(section, **settings, clock=clock, transport={"survive": True}))
    modules = simulate(run, evaluations.append)
    living = [node for node, loss in enumerate(evaluations[-1].node_test_loss) if loss is not None]
    assert len(living) == run.nodes - ("until_s" not in CRASHES[crash])
    assert (evaluations[-1].test_loss or 9) < (evaluations[1].test_loss or 0)
    by_group = {node // group: flat_parameters(modules[node]) for node in living}
    assert [node for node in living if not torch.equal(flat_parameters(modules[node]), by_group[node // group])] == []


def die(session: Session, loop: Loop) -> None:
    assert loop.wrapped.driver.membership is not None
    loop.wrapped.driver.membership.leave("it was killed")
    loop.wrapped.driver.close(graceful=False)
    loop.wrapped.replica.end("it was killed")  # so that the session reports no end in peace
    session.close()
    Liveness(session.world.store).declare_dead(session.world.rank)  # as its supervisor does


@pytest.mark.long_except(every=9)
@pytest.mark.parametrize("killed", [0, 1], ids=["leader", "member"])
@pytest.mark.parametrize(
    "section", [GROUPS[11], GROUPS[15], GROUPS[13], *OUTER_STEPS[::4], *SCHEDULED[:2]], ids=describe
)
def test_the_others_go_on_in_their_own_loops(section: Section, killed: int) -> None:
    group = section.get("group", 1)

    def work(world: World) -> tuple[Tensor, Tensor] | None:
        session = Session(world)
        loop = Loop.start(session, {"algorithm": section, "topology": "complete"}, lr=0.1)
        before = loop.train(range(5))
        if world.rank == killed:
            sleep(0.05)
            return die(session, loop)
        after = loop.train(range(5, 16))
        session.close()
        return before, after

    results = on_ranks(max(2 * group, 3), work, wire="shared-memory", survive=True)
    living = {rank: result for rank, result in enumerate(results) if result}
    by_group = {rank // group: after for rank, (_, after) in living.items()}
    for rank, (before, after) in living.items():
        assert (after - 1).norm() < 0.7 * (before - 1).norm()
        assert torch.equal(after, by_group[rank // group])
