"""Groups that mix asynchronously go on without any of their members, and take them back."""

from dataclasses import replace
from threading import Event
from time import sleep
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from decentral.algorithms.gossip.hierarchical import Hierarchical
from decentral.errors import ConfigError
from decentral.experiment.results.comparison import Evaluation
from decentral.experiment.run import simulate
from decentral.integrations.loop.session import Session
from decentral.runtime.launch.world import World
from decentral.runtime.simulator.outages import Intervals, Outages
from decentral.runtime.survival.protocol.liveness import Liveness
from tests.algorithms.contract.free_runs import even, play_freely
from tests.algorithms.contract.problems import Quadratics, dense, shipped
from tests.algorithms.contract.ranks import on_ranks
from tests.algorithms.contract.runs import sgd
from tests.algorithms.laws.combinations import build_combination
from tests.algorithms.laws.methods import prepare_run
from tests.integrations.loop.notices import IGNORE_NOTICES_OF_METHODS

pytestmark = IGNORE_NOTICES_OF_METHODS

MIXERS = ["pairwise", "newest-value"]
GROUPS, ROUNDS, LR, EPOCH = 4, 12, 0.05, 6


@pytest.mark.parametrize("weights", ["topology", "ccs"])
def test_groups_in_step_follow_their_equations(weights: str) -> None:
    method: Any = Hierarchical(local=sgd(LR), group=2, mixer={"name": "newest-value", "weights": weights})
    method, ring, problem = method.for_survival(), shipped("ring", GROUPS), Quadratics.draw(2 * GROUPS)
    W, gradients, x = np.kron(dense(ring), np.eye(2)), problem.gradients(), problem.starts()
    average = np.kron(np.eye(GROUPS), np.full((2, 2), 0.5))
    for _ in range(ROUNDS):  # members push their own models, and take the group's mean before they mix
        x = np.diag(np.diag(W)) @ (average @ x - x) + W @ x - LR * average @ gradients(x)
    graph, time = method.adapt_topology(ring)[0], even(2 * GROUPS)
    run, _ = play_freely(method, graph, problem.answers(), problem.starts(), time, rounds=ROUNDS, survives=True)
    assert run.after(ROUNDS) == pytest.approx(x, abs=1e-12)


@pytest.mark.parametrize("mixer", MIXERS)
@pytest.mark.parametrize("down", [[0], [1], [0, 1]], ids=str)
def test_nobody_waits_for_a_member_that_is_down(mixer: str, down: list[int]) -> None:
    method: Any = Hierarchical(local=sgd(LR), group=2, mixer=mixer).for_survival()
    problem, graph = Quadratics.draw(2 * GROUPS), method.adapt_topology(shipped("ring", GROUPS))[0]
    time = replace(even(2 * GROUPS), outages={node: [Outages(Intervals([3.5, 9.0]))] for node in down})
    run, _ = play_freely(method, graph, problem.answers(), problem.starts(), time, rounds=ROUNDS, survives=True)
    assert run.made == [ROUNDS] * 2 * GROUPS
    assert [seconds[7] for seconds in run.seconds] == [14 if node in down else 8 for node in range(2 * GROUPS)]


@pytest.mark.long_except("pairwise")
@pytest.mark.parametrize("mixer", MIXERS)
def test_a_simulated_experiment_goes_on_without_a_leader(mixer: str) -> None:
    section = {"name": "hierarchical", "group": 2, "mixer": mixer}
    clock = {"gradient_s": 1.0, "crashes": [{"node": 0, "from_s": 4.5}]}
    settings = {"duration_s": 20, "evaluate_every_s": 5, "optimizer": {"lr": 0.2}, "transport": {"survive": True}}
    evaluations: list[Evaluation] = []
    with pytest.warns(UserWarning, match="`between: leaders` needs every member, so under survive all ranks exchange"):
        run = prepare_run(build_combination(section, clock=clock, **settings))
    simulate(run, evaluations.append)
    assert (evaluations[-1].node_test_loss[1] or 9) < 0.9 * (evaluations[1].node_test_loss[1] or 0)


def test_a_bound_on_the_delay_is_refused() -> None:
    section = {"name": "hierarchical", "group": 2, "mixer": {"name": "pairwise", "max_delay": 2}}
    with pytest.raises(ConfigError, match="has max_delay"):
        prepare_run(build_combination(section, transport={"survive": True}))


def run_script(world: World, mixer: str, group: int, dies: bool, is_back: dict[int, Event]) -> list[Tensor] | None:
    """Train in epochs until all that come back have taken part in a whole one; return that one's gradients.

    The gradient of node n is the n-th unit vector, so a step shows whose gradients it has averaged.
    """
    session, model = Session(world), nn.Linear(world.size, 1, bias=False)
    section = {"name": "hierarchical", "group": group, "mixer": mixer}
    inner = torch.optim.SGD(model.parameters(), 0.01)
    _, optimizer = session.wrap(model, inner, algorithm=section, topology="complete")
    wrapped, gradients, is_last = session.find_wrapped(model), [], False
    inner.register_step_pre_hook(lambda *_: gradients.append(model.weight.grad.flatten().clone()))  # type: ignore[union-attr]
    membership = wrapped.driver.membership
    assert membership is not None
    for epoch in range(1000):
        gradients.clear()
        for _ in range(EPOCH) if is_last else optimizer.steps(EPOCH):  # which gives fast nodes more steps
            if dies and epoch == 1:
                membership.leave("it was killed")
                wrapped.driver.close(graceful=False)
                wrapped.replica.end("it was killed")  # so that the session reports no end in peace
                session.close()
                Liveness(world.store).declare_dead(world.rank)  # as its supervisor does
                return None
            optimizer.zero_grad()
            model(torch.eye(world.size)[world.rank]).backward()
            optimizer.step()
        with wrapped.use_average(20.0):
            if is_last:
                break
        if optimizer.loop.is_behind:
            continue
        if world.returns:
            is_back[world.rank].set()
        # A node is back with its first link; those to the other members follow while it trains.
        is_whole = not any(j in membership.lost for j in is_back if j // group == world.rank // group)
        is_ready = is_whole and all(event.is_set() for event in is_back.values())
        answers = wrapped.driver.gather({world.rank: [float(is_ready)]})
        is_last = epoch >= 2 and all(row[0] != 0 for row in answers)
    session.close()
    return gradients


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.* the same first gradient")  # unit vectors have the same sum and norm
@pytest.mark.parametrize(
    ("mixer", "group", "killed", "returning"),
    [
        pytest.param("pairwise", 2, [0], [0], id="leader returns"),
        pytest.param("newest-value", 3, [0], [], id="leader"),
        pytest.param("newest-value", 3, [4], [4], id="member returns"),
        pytest.param("pairwise", 2, [0, 1], [], id="group"),
        pytest.param("newest-value", 2, [2, 3], [2, 3], id="group returns"),
        pytest.param("pairwise", 3, [0, 1, 2], [1, 2], id="most of a group returns"),
    ],
)
def test_the_living_members_average_their_gradients_in_their_own_loops(
    mixer: str, group: int, killed: list[int], returning: list[int], capfd: pytest.CaptureFixture[str]
) -> None:
    is_back = {rank: Event() for rank in returning}

    def work(world: World) -> list[Tensor] | None:
        gradients = run_script(world, mixer, group, world.rank in killed, is_back)
        if world.rank not in returning:
            return gradients
        sleep(0.1)
        return run_script(replace(world, returns=True), mixer, group, False, is_back)

    results = on_ranks(2 * group, work, wire="shared-memory", survive=True)
    living = {rank: gradients for rank, gradients in enumerate(results) if gradients is not None}
    assert living.keys() == {*range(2 * group)} - {*killed} | {*returning}
    assert len(killed) > 1 or "split into" not in capfd.readouterr().err
    for rank, gradients in living.items():
        members = [j for j in living if j // group == rank // group]
        torch.testing.assert_close(torch.stack(gradients), torch.eye(2 * group)[members].mean(0).expand(EPOCH, -1))
