"""What methods that divide by the learning rate compute while it rises; `test_algorithms` has them while it falls."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS
from decentral.algorithms.rising_rate import Rescaling
from decentral.interface.optimizer import TorchOptimizerFactory
from tests.algorithms.contract import oracle
from tests.algorithms.contract.cases import CASES, Case, built, common_start
from tests.algorithms.contract.problems import LOLLIPOP, Quadratics, graph
from tests.algorithms.contract.runs import simulate

RATES = [0.0005] * 2 + [0.001 * (k + 1) for k in range(4)] + [0.03] * 3
RESCALING = [
    pytest.param(name, case, id=f"{name} {which}")
    for name, method in ALGORITHMS.items()
    if issubclass(method, Rescaling)
    for which, case in CASES[name].items()
]


class RisingSgd(oracle.Sgd):
    def rate(self, k: int) -> float:
        return RATES[k]


def run_method(name: str, case: Case, problem: Quadratics, options: Mapping[str, Any]) -> oracle.Matrix:
    local = TorchOptimizerFactory(torch.optim.SGD, {"lr": 1.0}, RATES.__getitem__)
    algorithm = built(name, replace(case, settings={**case.settings, **options}), local)
    topology = case.on(graph(LOLLIPOP))
    return simulate(algorithm, topology, problem.answers(), common_start(problem), len(RATES), layout=case.layout).final


@pytest.mark.parametrize(("name", "case"), RESCALING)
def test_without_rescaling_it_computes_the_equations_of_its_paper(name: str, case: Case) -> None:
    problem, W = Quadratics.draw(5, noisy_rounds=len(RATES)), case.matrix(graph(LOLLIPOP))
    expected = case.equations(common_start(problem), W, problem.gradients(), RisingSgd(lr=1.0), len(RATES))
    np.testing.assert_allclose(run_method(name, case, problem, {"rescale": False}), expected, rtol=0, atol=1e-9)


@pytest.mark.parametrize(("name", "case"), [each for each in RESCALING if each.values[0] != "lead-lsvrg"])
def test_it_is_its_paper_at_the_rate_1_with_gradients_times_the_rate(name: str, case: Case) -> None:
    """So its buffers are in units of parameters. lead-lsvrg takes LEAD's step, but keeps a gradient over rounds."""
    problem, W = Quadratics.draw(5, noisy_rounds=len(RATES)), case.matrix(graph(LOLLIPOP))
    gradients, rates = problem.gradients(), iter(RATES)
    unit_rate = oracle.Sgd(lr=1.0)
    expected = case.equations(common_start(problem), W, lambda X: next(rates) * gradients(X), unit_rate, len(RATES))
    np.testing.assert_allclose(run_method(name, case, problem, {}), expected, rtol=0, atol=1e-9)
