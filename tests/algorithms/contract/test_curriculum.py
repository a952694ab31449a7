"""Curricula on least squares with real samples, against their equations in numpy."""

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import mse_loss

from decentral.algorithms.federated.curriculum import Curriculum
from decentral.data.minibatches import Batches
from decentral.data.pacing import AdmittedGradient, Pacing, SampleLosses, count_admitted
from decentral.experiment.tasks.objective import Objective, flat_parameters
from tests.algorithms.contract.problems import DIMENSION, alone
from tests.algorithms.contract.runs import Run, sgd, simulate

SIZES, K, JOBS = (10, 7, 12, 5, 9), 4, 4
A = [np.random.default_rng(size).normal(size=(size, DIMENSION)) for size in SIZES]
B = [np.random.default_rng(size + 50).normal(size=size) for size in SIZES]


def build_objective(node: int, batch_size: int = 99, *layers: nn.Module) -> Objective:
    samples = torch.tensor(A[node]), torch.tensor(B[node])[:, None]
    module = nn.Sequential(nn.Linear(DIMENSION, 1, bias=False), *layers).double()
    return Objective(module, mse_loss, Batches(*samples, batch_size, 0, node), samples=lambda: samples)


def run(**options: Any) -> tuple[Run, list[int]]:
    """A run, and the local steps of each client."""
    objectives = [build_objective(node) for node in range(5)]
    method = Curriculum(local=sgd(0.02), every=K, samples=SIZES, client_rounds=3 * K, **options)
    gradients = [each.gradient for each in objectives]
    found = simulate(method, alone(5), gradients, np.zeros((5, DIMENSION)), JOBS * K, poison=True)
    return found, [each.batches.taken for each in objectives]


@pytest.mark.parametrize(
    ("order", "score"), [("easy-first", "global"), ("hard-first", "local"), ("easy-first", "both")]
)
def test_it_computes_its_equations(order: str, score: str) -> None:
    x, Y, sign, jobs = np.zeros(DIMENSION), np.zeros((5, DIMENSION)), 1 if order == "easy-first" else -1, np.zeros(5)
    for count in (1, 2, 3, 5):
        S = np.argsort([sign * np.mean((a @ x - b) ** 2) for a, b in zip(A, B, strict=True)])[:count]
        for i in S:
            losses = (score != "local") * (A[i] @ x - B[i]) ** 2 + (score != "global") * (A[i] @ Y[i] - B[i]) ** 2
            Y[i] = x
            for percent in (20, 45, 70, 95):
                first = np.argsort(sign * losses)[: SIZES[i] * percent // 100]
                Y[i] -= 0.02 * 2 * (A[i][first] @ Y[i] - B[i][first]) @ A[i][first] / len(first)
        x = np.average(Y[S], axis=0, weights=np.array(SIZES)[S])
        jobs[S] += 1
    found, steps = run(sample_order=order, client_order=order, score=score)
    np.testing.assert_allclose(found.final[0], x, rtol=0, atol=1e-12)
    assert steps == [*K * jobs]
    assert [*found.bytes_sent.values()][1:] == [*JOBS * (64 + 8) + jobs[1:] * (64 + 8 * DIMENSION)]


def test_the_random_order_admits_as_many_and_others() -> None:
    (_, ordered), (_, shuffled) = (run(client_order=order) for order in ("easy-first", "random"))
    assert sum(ordered) == sum(shuffled)
    assert ordered != shuffled
    assert sum(run(client_order="easy-first", max_clients=2)[1]) == K * (1 + 2 + 2 + 2)


@pytest.mark.parametrize(
    ("pacing", "halfway"),
    [("linear", 600), ("quadratic", 400), ("root", 765), ("step", 200), ("exponential", 205), ("logarithmic", 944)],
)
def test_pacing_rises_from_the_start_to_all(pacing: Pacing, halfway: int) -> None:
    assert [count_admitted(1000, pacing, 0.2, u) for u in (0, 0.5, 1, 1e6)] == [200, halfway, 1000, 1000]
    assert count_admitted(2, pacing, 0.2, 0) == 1


def test_minibatches_come_from_all_admitted_samples_and_no_others() -> None:
    objective, effect = build_objective(0, 1), AdmittedGradient(torch.zeros(DIMENSION).double(), torch.arange(4, 9), 3)
    assert {effect.compute(objective).loss.item() for _ in range(20)} == {*B[0][4:7] ** 2}


def test_running_statistics_change_by_training_alone() -> None:
    """Also if a single sample is admitted, which batch norm would refuse."""
    objective = build_objective(0, 4, norm := nn.BatchNorm1d(1))
    x = flat_parameters(objective.module)
    SampleLosses(x).compute(objective)
    assert norm.num_batches_tracked == 0
    AdmittedGradient(x, torch.arange(10), 1).compute(objective)
    assert norm.num_batches_tracked == 1
