"""GT-HSGD and LEAD with loopless SVRG on sums of squares, where the noise of a minibatch depends on the point."""

from dataclasses import replace
from functools import cache
from itertools import count
from typing import Any, get_args

import numpy as np
import pytest
import torch

from decentral.algorithms import GTHSGD, LEAD, LEADLSVRG, GradientTracking
from decentral.algorithms.tracking.gradient_tracking import TrackingOrder
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import FullGradient, LossAndGradient
from decentral.runtime.drivers.driver import GradientFunction
from tests.algorithms.contract import faulty_runs, oracle_variance
from tests.algorithms.contract.cases import CASES, HALF
from tests.algorithms.contract.oracle import Matrix, Sgd
from tests.algorithms.contract.oracle_compressed import referenced
from tests.algorithms.contract.problems import DIMENSION, Quadratics, alone, dense, shipped
from tests.algorithms.contract.runs import sgd, simulate
from tests.support.combinations import for_each

NODES, SAMPLES, BATCH, LR = 5, 40, 2, 0.02
RANDOM = np.random.default_rng(0)
INPUTS = RANDOM.standard_normal((NODES, SAMPLES, DIMENSION))
TARGETS = np.einsum("nsd,nd->ns", INPUTS, RANDOM.standard_normal((NODES, DIMENSION)))
TARGETS += RANDOM.standard_normal(TARGETS.shape)
BATCHES = RANDOM.integers(SAMPLES, size=(5000, NODES, BATCH))
START, RING = np.zeros((NODES, DIMENSION)), shipped("ring", NODES)


def differentiate(node: int, x: Matrix, batch: int | None) -> Matrix:
    """The gradient at points (..., d) on the minibatch of a number, or on all samples."""
    rows = slice(None) if batch is None else BATCHES[batch, node]
    a, b = INPUTS[node, rows], TARGETS[node, rows]
    return (x @ a.T - b) @ a / len(a)


def build_answers(node: int, is_exact: bool) -> GradientFunction:
    batch = -1

    def answer(at: torch.Tensor, computation: object = None) -> LossAndGradient:
        nonlocal batch
        batch += computation is None
        chosen = None if is_exact or isinstance(computation, FullGradient) else batch
        return LossAndGradient(torch.zeros(()), torch.from_numpy(differentiate(node, at.numpy(), chosen)))

    return answer


def train(algorithm: Algorithm, rounds: int, is_exact: bool = False) -> Matrix:
    """All models of a ring, (rounds + 1, n, d)."""
    answers = [build_answers(node, is_exact) for node in range(NODES)]
    return simulate(algorithm, RING, answers, START, rounds).models


def measure_errors(algorithm: Algorithm, rounds: int) -> Matrix:
    """The worst node's distance to the optimum in each round."""
    optimum = np.linalg.lstsq(INPUTS.reshape(-1, DIMENSION), TARGETS.ravel(), rcond=None)[0]
    return np.linalg.norm(train(algorithm, rounds) - optimum, axis=2).max(axis=1)


def count_rounds(errors: Matrix, target: float) -> int:
    assert errors[-1] < target
    return int(np.argmax(errors < target))


def sparsify(k: int) -> dict[str, Any]:
    """Options for k of d numbers, by the rule of the manual."""
    compression = {"name": "random-k", "k": k, "unbiased": True, "shared": False}
    return {"compression": compression, "copy_step": k / DIMENSION, "consensus_step": (k / DIMENSION) ** 2}


@cache
def measure_sparse_errors(k: int) -> Matrix:
    """Of LEAD with loopless SVRG and k numbers in a message."""
    return measure_errors(LEADLSVRG(local=sgd(LR), **sparsify(k)), {13: 660, 6: 660, 4: 1700, 2: 1650}[k])


@pytest.mark.parametrize(
    ("algorithm", "equations"),
    [
        (GTHSGD(local=sgd(LR), beta=0.2, initial_batches=3), oracle_variance.gt_hsgd(0.2, 3)),
        (
            LEADLSVRG(local=sgd(LR), compression=HALF, consensus_step=0.2, copy_step=0.4, refresh=0.3),
            oracle_variance.lead_lsvrg(referenced(HALF), 0.2, 0.4, 0.3),
        ),
    ],
    ids=["gt-hsgd", "lead-lsvrg"],
)
def test_it_computes_its_equations_on_samples(algorithm: Algorithm, equations: Any) -> None:
    """The noise of the common battery cancels at any anchor, so it cannot tell where that is."""
    batches = count()

    def grad(X: Matrix, full: bool = False) -> Matrix:
        batch = None if full else next(batches)
        return np.stack([differentiate(node, X[..., node, :], batch) for node in range(NODES)], axis=-2)

    expected = equations(START, dense(RING), grad, Sgd(lr=LR), 12)
    np.testing.assert_allclose(train(algorithm, 12)[-1], expected, rtol=0, atol=1e-12)


@for_each(order=get_args(TrackingOrder), is_exact=[False, True])
def test_without_memory_or_noise_gt_hsgd_is_gradient_tracking(order: TrackingOrder, is_exact: bool) -> None:
    hybrid = GTHSGD(local=sgd(LR), order=order, beta=0.1 if is_exact else 1.0)
    plain = GradientTracking(local=sgd(LR), order=order)
    np.testing.assert_array_equal(train(hybrid, 4, is_exact), train(plain, 4, is_exact))


@pytest.mark.long
def test_the_hybrid_estimate_keeps_its_share_of_the_variance() -> None:
    problem = Quadratics.draw(1, noisy_rounds=600)
    x = simulate(GTHSGD(local=sgd(LR), beta=0.2), alone(1), problem.answers(), problem.starts(), 600).models
    errors = (x[:-1] - x[1:]) / LR - problem.gradients()(x[:-1], full=True)
    assert np.square(errors[20:]).mean() == pytest.approx(0.2 / 1.8, rel=0.1)


@for_each(is_exact=[False, True])
def test_with_fresh_anchors_or_full_batches_it_is_lead_with_exact_gradients(is_exact: bool) -> None:
    anchored = LEADLSVRG(local=sgd(LR), refresh=0.2 if is_exact else 1.0, **sparsify(4))
    expected = train(LEAD(local=sgd(LR), **sparsify(4)), 10, is_exact=True)
    np.testing.assert_allclose(train(anchored, 10, is_exact), expected, rtol=0, atol=1e-12)


@pytest.mark.long
def test_the_rate_is_linear_with_unbiased_random_k() -> None:
    """Each factor of 100 takes as many rounds as the one before, once the fast directions have converged."""
    spans = np.diff([count_rounds(measure_sparse_errors(4), target) for target in (1e-2, 1e-4, 1e-6, 1e-8)])
    assert spans.max() < 1.3 * spans.min()


@pytest.mark.long
def test_the_rate_needs_both_the_anchor_and_the_shift() -> None:
    without_shift = LEADLSVRG(local=sgd(LR), **sparsify(4) | {"copy_step": 1e-12})
    for algorithm in (LEAD(local=sgd(LR), **sparsify(4)), without_shift):
        assert measure_errors(algorithm, 850).min() > 0.05


@pytest.mark.long
def test_compression_costs_no_more_rounds_up_to_a_factor() -> None:
    """With `-s` it prints the table of the manual."""
    rounds = {k: count_rounds(measure_sparse_errors(k), 1e-4) for k in (13, 6, 4, 2)}
    print(rounds)  # noqa: T201
    assert rounds[6] < 1.05 * rounds[13]
    assert rounds[4] < 1.2 * rounds[13]
    assert 2 * rounds[2] < 13 * rounds[13], "beyond that factor it takes more rounds, and still fewer numbers"


@for_each(name=["gt-hsgd", "lead-lsvrg"])
def test_estimates_stay_exact_through_failures(name: str) -> None:
    """Without noise, the survivors' mean moves by their mean gradient, also after a node has come back."""
    faulty_runs.check_faults(name, replace(CASES[name][""], mean=True), seed=21)


@pytest.mark.long
@for_each(name=["gt-hsgd", "lead-lsvrg"])
def test_survivors_reach_their_optimum(name: str) -> None:
    faulty_runs.check_optimum_of_survivors(name, CASES[name][""])
