"""The battery of methods with a server: equations, bytes, absent clients, and the identities of their papers."""

from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch

from decentral.algorithms import ALGORITHMS, SERVER_METHODS
from decentral.algorithms.federated.fedaware import find_shortest_mean
from decentral.algorithms.federated.served_fedavg import ServedFedAvg
from decentral.algorithms.federated.server_method import ServerMethod
from decentral.topology.participation import ParticipationSchedule
from tests.algorithms.contract import oracle_federated as oracle
from tests.algorithms.contract.oracle import Matrix
from tests.algorithms.contract.problems import DIMENSION, Quadratics, alone, dense, graph
from tests.algorithms.contract.runs import Run, sgd, simulate

NODES = 6
ALL = tuple(range(NODES))
NOISY, EXACT = Quadratics.draw(NODES, noisy_rounds=24), Quadratics.draw(NODES)
START = NOISY.starts()[0]
ONE, TWO, THREE = (64 + 8 * DIMENSION * vectors for vectors in (1, 2, 3))
mime_lite = partial(oracle.mime, lite=True)

CASES: dict[str, tuple[Any, dict[str, Any], int, int]] = {
    "fedavg": (oracle.fedavg, {}, ONE, ONE),
    "scaffold": (oracle.scaffold, {"variate": "steps"}, TWO, TWO),
    "scaffold full": (oracle.scaffold, {"variate": "full"}, TWO, TWO),
    "mime": (oracle.mime, {"base": "sgd", "momentum": 0.6}, TWO + ONE, 2 * ONE),
    "mime adam": (oracle.mime, {"base": "adam", "momentum": 0.6}, THREE + 8 + ONE, 2 * ONE),
    "mime-lite": (mime_lite, {"base": "sgd", "momentum": 0.6}, TWO, TWO),
    "mime-lite adam": (mime_lite, {"base": "adam", "momentum": 0.6}, THREE + 8, TWO),
    "fedspeed": (oracle.fedspeed, {"rho": 0.3, "alpha": 0.7, "proximal": 0.4}, ONE, ONE),
    "fedaware": (oracle.fedaware, {"alpha": 0.3, "project": False}, ONE, ONE),
    "fedaware unscheduled": (oracle.fedaware, {"alpha": 0.3, "project": False, "scheduled": False}, ONE, ONE),
    "fedaware projected": (oracle.fedaware, {"alpha": 0.3, "project": True}, ONE, ONE),
    "fedga": (oracle.fedga, {"displacement": 0.1}, 2 * ONE, 2 * ONE),
    "gradalign": (oracle.fedga, {"displacement": 0.1}, 2 * ONE, 2 * ONE),
}
"""Oracle, options, and the bytes of a job to and from a client."""


def build(name: str, count: int = NODES, **options: Any) -> ServerMethod:
    defaults = {"local": sgd(0.05)} | ({} if name == "gradalign" else {"every": 3})
    method = {**SERVER_METHODS, "fedavg": ServedFedAvg}[name](**defaults | options)
    return replace(method, participation=ParticipationSchedule((ALL,), count, method.every))


def run(method: Any, rounds: int, problem: Quadratics = NOISY) -> Run:
    return simulate(method, alone(NODES), problem.answers(), np.tile(START, (NODES, 1)), rounds, poison=True)


def assert_close(found: Matrix, expected: Matrix) -> None:
    np.testing.assert_allclose(found, expected, rtol=0, atol=1e-12, equal_nan=False)


def test_every_method_is_tested() -> None:
    """Curricula need real samples, and have their oracle in test_curriculum.py."""
    assert {case.split()[0] for case in CASES} | {"curriculum"} == {*SERVER_METHODS, "fedavg"}


@pytest.mark.parametrize("case", CASES)
def test_equations_and_bytes(case: str) -> None:
    """With uneven samples, a drop of the rate, and jobs with the server, without it, of it alone and of nobody."""
    equations, options, down, up = CASES[case]
    method, samples = build(case.split()[0], server_lr=0.8, **options), (3, 1, 4, 1, 5, 9)
    K, trace = method.every, ((0, 2, 3), (1, 2), (), (0,), ALL, (4,), (1, 3, 5), (0, 4))
    method = replace(
        method,
        local=sgd(0.05, drop=6 * K, weight_decay=0.1),
        participation=ParticipationSchedule(trace, NODES, K),
        samples=samples if method.weighs_samples else (),
    )
    found = run(method, len(trace) * K)
    jobs = {job: ([*S], 0.05 if job < 6 else 0.005) for job, S in enumerate(trace) if S}
    expected = equations(oracle.Setting(NOISY, [*jobs.values()], K, 0.1, np.array(samples)), START, 0.8, **options)
    assert_close(found.models[K::K, 0][[*jobs]], np.array([*expected]))
    counts = [sum(node in S for S in trace) for node in ALL[1:]]
    assert [*found.bytes_sent.values()] == [down * sum(counts), *(up * count for count in counts)]


@pytest.mark.parametrize(
    ("name", "options"),
    [("fedspeed", {"rho": 0, "proximal": 0}), ("fedga", {"displacement": 0}), ("mime-lite", {"momentum": 0})],
)
def test_without_its_correction_it_is_fedavg(name: str, options: dict[str, Any]) -> None:
    assert_close(run(build(name, 3, **options), 12).models, run(build("fedavg", 3), 12).models)


def test_with_all_clients_the_server_computes_the_all_reduce() -> None:
    local = sgd(0.02, momentum=0.9)
    reduced = run(ALGORITHMS["fedavg"](local=local, every=3), 12)
    assert_close(run(build("fedavg", local=local), 12).final[0], reduced.final[0])


def test_fedavg_sends_changes_in_16_bits() -> None:
    plain, rounded = (run(build("fedavg", compression=each), 3) for each in ("none", "bf16"))
    assert 0 < abs(rounded.final - plain.final).max() < 0.01
    assert rounded.bytes_sent[1] == 64 + 32


@pytest.mark.parametrize(("name", "base"), [("mime", "sgd"), ("mime", "adam"), ("mime-lite", "sgd")])
def test_one_local_step_is_the_servers_optimizer(name: str, base: str) -> None:
    """MimeLite needs full batches for it; in Mime the noise cancels."""
    x = torch.tensor(START)
    optimizer = torch.optim.Adam([x], 0.05, (0.9, 0.99), 1e-3) if base == "adam" else torch.optim.SGD([x], 0.005, 0.9)
    for _ in range(8):
        x.grad = torch.from_numpy(EXACT.gradients()(x.numpy()).mean(0))
        optimizer.step()
    assert_close(run(build(name, every=1, base=base), 8, NOISY if name == "mime" else EXACT).final[0], x.numpy())


def test_gradalign_descends_on_the_variance_of_gradients() -> None:
    x = torch.tensor(START, requires_grad=True)
    gradients = torch.einsum("nij,nj->ni", torch.tensor(EXACT.A), x - torch.tensor(EXACT.b))
    (of_variance,) = torch.autograd.grad((gradients - gradients.mean(0)).square().sum() / (2 * NODES), x)
    expected = START - 0.05 * (gradients.detach().mean(0) + 0.3 * of_variance).numpy()
    assert_close(run(build("gradalign", displacement=0.3), 1, EXACT).final[0], expected)


@pytest.mark.parametrize("clients", [1, 2, 9, 60])
def test_the_shortest_mean_agrees_with_every_client(clients: int) -> None:
    """Also with a client twice, one that has not taken part, and more clients than dimensions."""
    drawn = np.random.default_rng(clients).normal(0.5, size=(clients, DIMENSION))
    M = np.vstack([drawn, 2 * drawn[0], np.zeros(DIMENSION)])
    weights, norms = find_shortest_mean(M @ M.T), np.linalg.norm(M, axis=1)
    d = weights @ M
    assert weights.min() == weights[-1] == 0
    assert weights @ norms == pytest.approx(1)
    assert (M @ d >= (d @ d - 1e-9) * norms).all()


def test_local_descent_with_full_gradients() -> None:
    topology, problem = graph("ring-8"), Quadratics.draw(8, noisy_rounds=9)
    X, method = problem.starts(), ALGORITHMS["local-descent"](local=sgd(0.05), every=3, gradient="full")
    found = simulate(method, topology, problem.answers(), X, 9)
    for round in range(9):
        X = X - 0.05 * np.einsum("nij,nj->ni", problem.A, X - problem.b)
        X = dense(topology) @ X if round % 3 == 2 else X
    assert_close(found.final, X)


@pytest.mark.long
@pytest.mark.parametrize(("name", "options"), [("scaffold", {}), ("fedspeed", {"rho": 0, "proximal": 1.0})])
def test_it_reaches_the_optimum_that_fedavg_misses(name: str, options: dict[str, Any]) -> None:
    found, plain = (run(method, 900, EXACT).final[0] for method in (build(name, 3, **options), build("fedavg", 3)))
    assert np.linalg.norm(found - EXACT.optimum) < 1e-4 < 0.1 < np.linalg.norm(plain - EXACT.optimum)
