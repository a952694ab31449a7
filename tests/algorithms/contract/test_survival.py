"""Methods of rounds whose nodes fail or skip rounds: the living are a valid smaller run from the next round on."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS
from decentral.runtime.drivers.lockstep import LockstepDriver
from tests.algorithms.contract.cases import CASES, Case
from tests.algorithms.contract.faulty_runs import (
    LAST_FAULT,
    LR,
    SURVIVING,
    check_faults,
    check_optimum_of_survivors,
    run_with_faults,
)
from tests.algorithms.contract.outages import Outage, Outages
from tests.algorithms.contract.problems import Quadratics
from tests.algorithms.contract.runs import peer_at, play, sgd
from tests.topology.topologies import named

every_surviving_case = pytest.mark.parametrize(("name", "case"), SURVIVING)


TRIANGLE, STAR = named("ring", 3), named("star", 3)


@every_surviving_case
@pytest.mark.once_for_each("name")
def test_the_living_learn_as_if_they_had_been_alone(name: str, case: Case) -> None:
    """Each part of the graph that is left moves its mean by the mean of its own gradients."""
    check_faults(name, case, seed=1)


def select_cases(*names: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("name", "case"), [each for each in SURVIVING if each.values[0] in names])


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "case", "seed"),
    [pytest.param(*each.values, 2 + turn % 6, id=each.id) for turn, each in enumerate(SURVIVING)],
)
def test_further_schedules(name: str, case: Case, seed: int) -> None:
    check_faults(name, case, seed)


@select_cases("beer", "motef", "lead", "dcd", "ecd", "sgp", "delayed-dsgd", "gasloc", "noloco", "sparseloco")
@pytest.mark.once_for_each("name")
def test_without_faults_a_surviving_run_is_the_plain_one(name: str, case: Case) -> None:
    topology, problem = case.on(STAR), Quadratics.draw(3)
    start = np.repeat(problem.starts()[:1], 3, axis=0)
    algorithm = ALGORITHMS[name](local=sgd(LR), **case.settings)
    plain = play(algorithm, LockstepDriver(problem.answers()), topology, torch.tensor(start), LAST_FAULT + 1)
    surviving = run_with_faults(algorithm, topology, problem.answers(), start, LAST_FAULT + 1, {})
    np.testing.assert_allclose(surviving.models[-1], plain.final, rtol=0, atol=1e-11)


@every_surviving_case
@pytest.mark.once_for_each("name")
def test_nodes_go_on_from_the_model_that_they_have_taken(name: str, case: Case) -> None:
    """Outer steps from the initial model, or delayed messages of zeros, would undo part of the training."""
    topology, drawn = case.on(TRIANGLE), Quadratics.draw(3)
    problem, trained = replace(drawn, A=0 * drawn.A), torch.tensor(drawn.b[0])
    settings = {key: "none" if key == "compression" else value for key, value in case.settings.items()}
    # No gradients, and a tiny learning rate: QG-DAdam scales rounding errors up to whole steps.
    algorithm, driver = ALGORITHMS[name](local=sgd(1e-6), **settings), LockstepDriver(problem.answers())
    peers = [replace(peer_at(topology, node, case.layout), survives=True, static=False) for node in range(3)]
    states = [algorithm.init(torch.ones_like(trained), peer) for peer in peers]
    for state in states:
        state.x.copy_(trained)
    for round in range(100, 104):
        driver.advance({i: algorithm.step(states[i], replace(peers[i], round=round)) for i in range(3)}, round)
    for state in states:
        torch.testing.assert_close(state.x, trained, rtol=0, atol=1e-4)


def test_a_late_gradient_of_a_skipped_round_is_at_the_model_that_stood_still() -> None:
    topology, problem = named("ring", 3), Quadratics.draw(3)
    algorithm = ALGORITHMS["delayed-dsgd"](local=sgd(LR), **CASES["delayed-dsgd"]["gradients"].settings)
    outages = Outages([Outage(0, j, 14, 0, 17) for j in (1, 2)], {0: range(15, 17)})
    run = run_with_faults(algorithm, topology, problem.answers(), problem.starts(), 21, {}, outages=outages)
    for round in range(17, 21):
        three_rounds_old = run.models[round - 4 - LAST_FAULT]
        np.testing.assert_allclose(run.gradients[round, 0], problem.gradients()(three_rounds_old)[0])


@pytest.mark.parametrize(
    ("name", "settings", "family", "options"),
    [
        ("relay-sgd", {"trees": 2}, "double_binary_trees", {"apart": True}),
        ("sgp", {"delay": 2}, "epidemic", {"recipients": 2, "balanced": False}),
    ],
)
@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.long), 1])
def test_sums_survive_on_links_that_change(name: str, settings: Any, family: str, options: Any, seed: int) -> None:
    topology = named(family, 6, **options)
    case = replace(next(iter(CASES[name].values())), settings=settings, suited=lambda _: (topology, ""))
    check_faults(name, case, seed)


@pytest.mark.long
@select_cases("beer", "motef", "lead", "gradient-tracking", "momentum-tracking", "d2", "exact-diffusion", "relay-sgd")
def test_exact_methods_reach_the_optimum_of_the_survivors(name: str, case: Case) -> None:
    check_optimum_of_survivors(name, case)
