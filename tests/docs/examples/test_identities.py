"""For each example, an identity or a bound that its equations imply; the test has the example's name."""

from collections.abc import Iterator
from copy import deepcopy
from functools import partial
from importlib import import_module
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy.optimize import minimize
from torch.nn.functional import cross_entropy
from torch.testing import assert_close

import decentral
from decentral.nn import WeightMatching
from docs.generators.gallery import EXAMPLES
from tests.algorithms.contract import problems
from tests.algorithms.contract.runs import sgd, simulate
from tests.integrations.loop.conftest import without_launcher  # noqa: F401

IN_FLOAT32 = ("affine_products", "matrix_recovery", "width")
on_one_rank = pytest.mark.usefixtures("without_launcher")


@pytest.fixture
def example(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    name = request.node.name.removeprefix("test_")
    torch.manual_seed(0)
    torch.set_default_dtype(torch.float32 if name in IN_FLOAT32 else torch.float64)
    monkeypatch.syspath_prepend(EXAMPLES[name].parent)
    yield import_module(name)
    torch.set_default_dtype(torch.float32)


def run(program: Any, graph: str = "ring", nodes: int = 4, **options: Any) -> decentral.ProgramResult:
    return decentral.run_program(partial(program, **options), graph, nodes=nodes)


def test_every_example_has_a_test() -> None:
    assert [name for name in EXAMPLES if f"test_{name}" not in globals()] == []


def test_spice(example: Any) -> None:
    """The models are those of Algorithm 1, written with masks for all nodes at once and with torch's outer step."""
    ring = problems.graph("ring-8")
    problem = problems.Quadratics.draw(8)
    x = torch.from_numpy(problem.starts()).clone()
    assert all(divmod(x.shape[1], 4)), "a whole chunk and a shorter one"
    found = simulate(example.Spice(local=sgd(0.05), selected=2, chunk=4), ring, problem.answers(), x.clone(), 6)
    neighbors = torch.eye(8).roll(1, 0) + torch.eye(8).roll(-1, 0)
    outer = torch.optim.SGD([x], 0.9, 0.2, nesterov=True)
    error = torch.zeros_like(x)
    for _ in range(6):
        y = x - 0.05 * torch.stack([answer(own).gradient for answer, own in zip(problem.answers(), x, strict=True)])
        moved = 0.95 * error + x - y
        mask = torch.cat([(-chunk.abs()).argsort().argsort() < 2 for chunk in moved.split(4, 1)], 1).double()
        z = y - mask * 0.95 * error
        error = (1 - mask) * moved
        x.grad = x - (z + neighbors @ (mask * z)) / (1 + neighbors @ mask)
        outer.step()
    np.testing.assert_allclose(found.final, x, rtol=0, atol=1e-12)

    places = torch.randperm(4096).view(4, -1)
    assert example.pack(places).nbytes == 4096 * 12 / 8
    assert example.unpack(example.pack(places)).equal(places)
    first, second = (example.schedule(turn, 8) for turn in range(2))
    assert dict(first.degree) == dict.fromkeys(range(8), 4)
    assert first.adj != second.adj


def test_sampled_backward(example: Any) -> None:
    """Over all draws the estimate has the exact mean, and less variance than if all rows are sampled."""
    h, g = torch.randn(6, 4) * torch.logspace(1, -1, 6)[:, None], torch.randn(6, 3)
    p = h.norm(dim=1) * g.norm(dim=1)
    variances = []
    for kept, chances in (example.split_rows(p / p.sum(), 3), (torch.zeros(0).long(), p / p.sum())):
        mean = variance = 0
        for drawn in map(torch.tensor, product(chances.nonzero()[:, 0], repeat=3 - len(kept))):
            rows, weights = example.weigh_rows(kept, drawn, chances)
            estimate, chance = g[rows].T * weights @ h[rows], chances[drawn].prod()
            mean, variance = mean + chance * estimate, variance + chance * (estimate - g.T @ h).square().sum()
        assert_close(mean, g.T @ h, rtol=0, atol=1e-13)
        variances.append(variance)
    assert variances[0] < variances[1] / 1.5


def test_affine_products(example: Any) -> None:
    a, b = torch.randn(2, 10_000) * 100
    errors = example.multiply(a, b).double() / a / b - 1
    assert -1 / 9 - 1e-9 <= errors.min() < -0.11
    assert errors.max() <= 1e-9
    a, b = torch.tensor([[1.5, 1.5], [0, 1e30], [1e-30, 1e-30], [-0.5, 3.7]]).T
    assert example.multiply(a, b).tolist() == [2, 0, 0, -b[3] / 2]


def test_landmarks(example: Any) -> None:
    """A landmark whose score is the logsumexp of its block's gives plain attention."""
    own, earlier, landmarks = torch.randn(5, 2), torch.randn(5, 4, 3), torch.randn(5, 4)
    plain = torch.cat([earlier.flatten(1), own], 1).softmax(1)
    assert_close(example.weigh_tokens(own, earlier, earlier.logsumexp(2)), plain)
    retrieved = example.weigh_tokens(own, earlier, landmarks, k=1)
    assert_close(retrieved.sum(1), torch.ones(5))
    assert (retrieved > 0).sum(1).tolist() == [3 + 2] * 5


@on_one_rank
def test_target_projection(example: Any) -> None:
    """The first layer learns the same, whatever the later ones hold."""
    decentral.init()
    start, inputs, labels = example.build(), torch.rand(40, 64), torch.arange(40) % 10
    first, second = deepcopy(start), deepcopy(start)
    torch.nn.init.normal_(second[1].weight)
    for model in (first, second):
        example.fit_by_layer(model, inputs, labels, steps=3)
    assert torch.equal(first[0][0].weight, second[0][0].weight)
    assert not torch.equal(first[0][0].weight, start[0][0].weight)


@on_one_rank
def test_surrogates(example: Any) -> None:
    """One step on the surrogate is one on the loss, which it bounds."""
    decentral.init()
    inputs, labels = torch.rand(40, 64), torch.arange(40) % 10
    models = [example.train(inputs, labels, 1, build, 5) for build in (example.build_surrogate, example.keep_loss)]
    assert_close(models[0].weight, models[1].weight, rtol=0, atol=1e-14)
    surrogate = example.build_surrogate(outputs := torch.randn(40, 10), labels)
    for later in outputs + torch.randn(20, 40, 10) * torch.logspace(-2, 1, 20)[:, None, None]:
        assert surrogate(later) >= cross_entropy(later, labels)


def test_supernet(example: Any) -> None:
    """Draws by the gradients' norms, weighted by 1 / (N p), have the least second moment: the squared mean norm."""
    logits, labels = 3 * torch.randn(30, 10).requires_grad_(), torch.arange(30) % 10
    norms = torch.autograd.grad(cross_entropy(logits, labels, reduction="sum"), logits)[0].norm(dim=1)
    draws = (example.blend(example.score_samples(logits, labels), tau) for tau in (1, 0.5, 0))
    best, blended, uniform = ((p * (norms / (30 * p)).square()).sum() for p in draws)
    assert_close(best, norms.mean().square())
    assert best < blended < uniform


def test_matrix_recovery(example: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(example, "NODES", 2)
    monkeypatch.setattr(example, "MEASUREMENTS", 200)
    monkeypatch.setattr(decentral, "simulate", partial(decentral.simulate, evaluate_every=600, diagnostics=[]))
    assert example.recover(robust=True) < 0.01


def test_singular_vectors(example: Any) -> None:
    """Matching restores the alignment of a model with a copy whose units are shuffled."""
    model, order = example.build(width=12), torch.randperm(12)
    own = model.state_dict()
    other = own | {
        "0.weight": own["0.weight"][order],
        "0.bias": own["0.bias"][order],
        "2.weight": own["2.weight"][:, order],
    }
    matching = WeightMatching(model, torch.rand(4, 64))
    assert example.measure_alignment(own, other) < 0.6
    assert example.measure_alignment(own, matching.permute(other, matching.match(other, own))) == pytest.approx(1)


def test_lazy_newton(example: Any) -> None:
    """The step is a stationary point of the cubic model, and stale Hessians suffice."""
    g, H = torch.randn(6), torch.randn(6, 20).cov()
    s = example.solve_cubic(g, *torch.linalg.eigh(H), M=3)
    assert (g + H @ s + 3 * s.norm() * s / 2).norm() < 1e-10
    lazy, fresh = (run(example.minimize, "complete", nodes=2, m=m).results[0][1] for m in (10, 1))
    assert lazy < fresh / 2


def test_auxiliary_newton(example: Any) -> None:
    """Gradient and Hessian are exact if the loss and its helper differ by a quadratic."""
    (x, z, b), A = torch.randn(3, 4), torch.randn(4, 4)
    helper, loss = lambda x: x.cosh().sum(), lambda x: x.cosh().sum() + x @ A @ x + b @ x
    at_z = example.differentiate(helper, z), example.differentiate(loss, z)
    assert_close(example.estimate(helper, x, z, *at_z), (x.sinh() + (A + A.T) @ x + b, x.cosh().diag() + A + A.T))


def test_worst_node(example: Any) -> None:
    result = run(example.minimize, nodes=3, steps=20)
    centers, records = torch.stack(result.results).numpy(), result.records[0]
    below_t = {"type": "ineq", "fun": lambda v: v[-1] - ((v[:-1] - centers) ** 2).sum(1) / 2}
    simplex = {"type": "eq", "fun": lambda v: v[:-1].sum() - 1}
    optimum = minimize(
        lambda v: v[-1], np.full(11, 0.1), bounds=[(0, 9)] * 11, constraints=[below_t, simplex], tol=1e-10
    )
    assert records["bound"].max() <= optimum.fun + 1e-8
    assert (records["largest"] - optimum.fun <= 4 / torch.arange(1, 21)).all()
    assert records["largest"][-1] - optimum.fun < 0.01


def test_convex_relu(example: Any) -> None:
    network, program, targets = torch.cat(run(example.fit, "complete", nodes=2, steps=250).results, 1)
    assert (network - program).abs().max() < 0.01
    assert (network - targets).square().mean() < 0.5


def test_transport_plan(example: Any) -> None:
    steps, rows = zip(*run(example.solve, nodes=2, sinkhorn_steps=20).results, strict=True)
    plan = torch.cat(rows)
    assert_close(torch.cat([plan.sum(0), plan.sum(1)]), torch.full((80,), 1 / 40), rtol=0, atol=1e-9)
    assert run(example.solve, nodes=1, sinkhorn_steps=1000, most_steps=5 * steps[0]).results[0][0] == 5 * steps[0]


def test_lanczos_rates(example: Any) -> None:
    """Lanczos finds the mean Hessian's extreme eigenvalues, and the heavy ball contracts by sqrt(momentum)."""

    async def program(peer: decentral.ProgramPeer) -> Any:
        loss, x = example.draw_loss(), torch.zeros(20)
        return await example.find_extremes(peer, loss, x), torch.autograd.functional.hessian(loss, x)

    extremes, hessians = zip(*run(program, "complete", nodes=3).results, strict=True)
    eigenvalues = torch.linalg.eigvalsh(sum(hessians) / 3)
    assert_close(extremes[0], eigenvalues[[0, -1]])
    rate, momentum = map(float, example.choose_rate_and_momentum(*extremes[0]))
    roots = [np.roots([1, rate * value - 1 - momentum, momentum]) for value in eigenvalues.tolist()]
    assert np.abs(roots) == pytest.approx(momentum**0.5, rel=1e-5)


def test_particles(example: Any) -> None:
    """On the complete graph the consensus point is that of all particles together."""
    x = 1 + 0.03 * torch.randn(4, 25, 4)
    expected = (-30 * example.rastrigin(x.flatten(0, 1))).softmax(0) @ x.flatten(0, 1)
    assert_close(run(lambda peer: example.find_consensus(peer, x[peer.node]), "complete").results, [expected] * 4)


def test_optimistic(example: Any) -> None:
    """Without noise and drift regret stops growing, but only with tracking."""
    tracked, own = (example.measure_regret(100, tracks=tracks) for tracks in (True, False))
    assert abs(tracked[-1] - tracked[49]) < 1e-6
    assert own[-1] > 1.8 * own[49]


def test_relaxation(example: Any) -> None:
    """Beyond the best omega, a sweep contracts by omega - 1."""
    rows = run(lambda peer: example.sweep(peer, torch.eye(16)[peer.node], 0, 1.65), nodes=16).results
    assert np.abs(np.linalg.eigvals(np.stack([row for row, _ in rows]))).max() == pytest.approx(0.65)
    p = example.compute_probabilities(torch.tensor([3.0, 9.0, 50.0]), 7)
    assert_close((p.sum(), (7 / p).sqrt().diff()), (torch.tensor(1.0), torch.tensor([6.0, 41.0])))


def test_bilevel_blocks(example: Any) -> None:
    """With all blocks and no noise, the estimates stay exact."""
    errors = [run(example.minimize, steps=4, drawn=drawn, noise=0).stack("error").max() for drawn in (4, 2)]
    assert errors[0] < 1e-14 < 1e-3 < errors[1]


def test_bilevel_penalty(example: Any) -> None:
    """With exact inner solutions, halving sigma halves the error."""
    (A, B, c), x = example.draw_problem(), torch.randn(5)
    exact = torch.autograd.functional.jacobian(lambda x: (B @ x / A - c).square().sum() / 2 + 0.05 * x.dot(x), x)
    assert_close(example.compute_exact_gradient(x, A, B, c), exact)
    wide, narrow = (example.estimate_gradient(x, x, x, (A, B, c), sigma, 60)[0] - exact for sigma in (0.02, 0.01))
    assert wide.norm() / narrow.norm() == pytest.approx(2, abs=0.03)


def test_bilevel_normalized(example: Any) -> None:
    tracked, own = (run(example.minimize, nodes=2, tracks=tracks, rounds=200).results[0] for tracks in (True, False))
    assert tracked < 0.01 < 0.1 < own


def test_submodular_coverage(example: Any) -> None:
    """Over all paths of three moves, the estimator's mean is the gradient of the expected return."""
    logits, actions = torch.randn(3, 25, 4).requires_grad_(), torch.tensor([*product(range(4), repeat=3)])
    cells = torch.ones(64, 4).long()
    for t in range(3):
        cells[:, t + 1] = example.move(cells[:, t], actions[:, t])
    chances = logits.softmax(2)[range(3), cells[:, :-1], actions].prod(1)
    expected_return = chances @ torch.tensor([float(len({*path})) for path in cells.tolist()])
    estimate = chances.detach() @ example.score_paths(logits, cells, actions, baseline=torch.rand(3))
    assert_close(torch.autograd.grad(estimate, logits), torch.autograd.grad(expected_return, logits))


def test_policy_momentum(example: Any) -> None:
    """On a quadratic, both rules keep an exact momentum exact."""
    A, moves = torch.randn(4, 9).cov(), torch.randn(5, 4)
    for update in (example.update_igt, example.update_harpg):
        d, x = torch.zeros(2, 4)
        for t, move in enumerate(moves, 1):
            x = x + move
            assert_close(d := update(lambda x: x @ A @ x / 2, d, x, move, t), A @ x)


def test_last_iterate(example: Any) -> None:
    assert 0 < example.measure_scaled_error("ring", 100) <= example.measure_scaled_error("ring", 25)


def test_stability(example: Any) -> None:
    for graph, rate in {None: 2 / 20, "ring": 0.321, "complete": 2 / (1 + 19 / 8)}.items():
        largest, predicted, measured = example.measure(graph)
        assert largest == pytest.approx(rate, abs=5e-4)
        assert_close(measured, predicted, rtol=0.03, atol=0)


def test_opposing_signals(example: Any) -> None:
    """With one weight, each round multiplies the difference of the groups' losses by 1 - eta s^2."""
    losses = [lambda w: (3 * w - 1) ** 2 / 2, lambda w: (3 * w + 1) ** 2 / 2]
    w = run(lambda peer: example.descend(peer, losses[peer.node], torch.tensor(0.1), 0.25, 6), nodes=2).stack("x")
    differences = losses[0](w.mean(0)) - losses[1](w.mean(0))
    assert_close(differences[1:], (1 - 0.25 * 9) * differences[:-1])


def test_weak_features(example: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(example, "STEPS", 700)
    small, large = run(example.descend, nodes=1, strong=[2.0], mixes=False).results[0]
    assert large > 100 * small


def test_noise_regimes(example: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(example, "SAMPLES", 12)
    ratios = example.measure_norms("ring", steps=200)[2:] / torch.tensor([1, 4, 16])
    assert ratios.max() < 2 * ratios.min()


def test_pretraining(example: Any) -> None:
    pretrained, plain, _ = run(example.measure_risks).results[0]["agreed"]
    assert pretrained < plain / 10


def test_width(example: Any) -> None:
    assert example.measure_diversity(example.SHAPES["wide"]) > example.measure_diversity(example.SHAPES["deep"])


def test_biased_gradients(example: Any) -> None:
    for rate in (0.4, 0.6):
        offset, A = example.measure_offset("ring", rate)
        assert_close(offset, -0.1 / 2 * torch.linalg.solve(A, A.diag()), rtol=0, atol=1e-8)
