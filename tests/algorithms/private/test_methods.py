"""The battery of private methods, on least squares with real samples: oracles, identities, sampling and noise."""

import math
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from decentral import config
from decentral.algorithms import PRIVATE_METHODS
from decentral.algorithms.private.clipped_sum import ClippedSum, compute_sample_gradients
from decentral.algorithms.private.random_source import RandomSource
from decentral.data.text import next_character_loss
from decentral.experiment.tasks.models import build_model
from decentral.experiment.tasks.objective import flat_parameters
from decentral.interface.local_problem import Batch
from decentral.interface.peer import Peer
from decentral.runtime.drivers.lockstep import LockstepDriver
from decentral.topology.mixing import Row
from tests.algorithms.contract.runs import sgd
from tests.algorithms.private.objectives import SOURCE, build_objective
from tests.support.combinations import for_each

D, LR, ROUNDS, SIZES, BATCHES = 5, 0.3, 7, (9, 12, 20), (1, 6, 4)
RNG = np.random.default_rng(0)
DATA = [(RNG.standard_normal((size, D)), RNG.standard_normal(size)) for size in SIZES]


def train(name: str, rounds: int = ROUNDS, data: Any = DATA, batches: Any = BATCHES, **options: Any) -> Any:
    method = PRIVATE_METHODS[name](local=sgd(LR), **{"randomness": "seed"} | options).for_run(rounds, SIZES, batches)
    objectives = [build_objective(*samples) for samples in data]
    driver = LockstepDriver([each.gradient for each in objectives], True)
    peers = [Peer(node, 3, lambda _: Row(0, {0: 1.0}, ()), objectives[0].layout) for node in range(3)]
    states = [method.init(0 * flat_parameters(objectives[0].module), peer) for peer in peers]
    for round in range(rounds):
        for peer in peers:
            peer.round = round
        losses = driver.advance({node: method.step(states[node], peers[node]) for node in range(3)}, round)
        assert not any(losses.values())
    assert all(torch.equal(state.x, states[0].x) for state in states)
    return states[0].x.numpy()


def gradients(node: int, x: Any) -> Any:
    a, b = DATA[node]
    return (a @ x - b)[:, None] * a


def clip(rows: Any, radius: Any) -> Any:
    return rows * np.minimum(1, radius / np.linalg.norm(rows, axis=1, keepdims=True))


def draw(node: int, round: int) -> tuple[Any, Any]:
    source = RandomSource(f"0 {node} {round} ".encode())
    return source.draw_uniform("samples", SIZES[node]).numpy(), source.draw_normal("noise", D).numpy()


def dp_sgd(trust: str) -> Any:
    x = np.zeros(D)
    for r in range(ROUNDS):
        v = np.zeros(D)
        for i, b in enumerate(BATCHES):
            u, z = draw(i, r)
            s = 0.7 / (b if trust == "nobody" else min(BATCHES) * math.sqrt(3))
            v += (clip(gradients(i, x)[u < b / SIZES[i]], 1.5).sum(0) / b + 1.5 * s * z) / 3
        x = x - LR * v
    return x


def diff2(trust: str) -> Any:
    x = before = v = np.zeros(D)
    for r in range(ROUNDS):
        z = sum(draw(i, r)[1] / (SIZES[i] if trust == "nobody" else min(SIZES) * math.sqrt(3)) for i in range(3)) / 3
        if r % 3 == 0:
            v = sum(clip(gradients(i, x), 1.5).mean(0) for i in range(3)) / 3 + 1.5 * 0.7 * z
        else:
            c = 2 * np.linalg.norm(x - before)
            change = sum(clip(gradients(i, x) - gradients(i, before), c).mean(0) for i in range(3)) / 3
            v = v + change + c * 0.7 * math.sqrt(3 / 0.25) * z
        x, before = x - LR * v, x
    return x


CASES: dict[str, Any] = {"dp-sgd": (dp_sgd, {}), "diff2": (diff2, {"restart_every": 3, "difference_clip": 2})}


@for_each(name=PRIVATE_METHODS, trust=["nodes", "nobody"])
def test_each_method_follows_its_oracle(name: str, trust: str) -> None:
    oracle, options = CASES[name]
    np.testing.assert_allclose(train(name, noise=0.7, clip=1.5, trust=trust, **options), oracle(trust), rtol=1e-10)


def test_without_noise_and_clipping_both_are_gradient_descent() -> None:
    x = np.zeros(D)
    for _ in range(ROUNDS):
        x = x - LR * sum(gradients(node, x).mean(0) for node in range(3)) / 3
    np.testing.assert_allclose(train("diff2", noise=0, clip=None, difference_clip=None), x, rtol=1e-10)
    np.testing.assert_allclose(train("dp-sgd", batches=SIZES, noise=0, clip=None), x, rtol=1e-10)


def test_diff2_that_always_restarts_is_dp_sgd_on_all_samples() -> None:
    assert np.array_equal(train("diff2", epsilon=2, restart_every=1), train("dp-sgd", batches=[99] * 3, epsilon=2))


def test_secret_noise_is_new_in_every_run() -> None:
    first, second = (train("diff2", 1, noise=1, randomness="secret") for _ in range(2))
    assert (first != second).all()


def test_the_mean_has_the_noise_that_is_accounted() -> None:
    nothing = [(np.zeros((size, 20_000)), np.zeros(size)) for size in SIZES]
    sensitivity = 1.5 / (3 * 4)  # of the mean of three nodes, to a sample in the smallest batch
    z = train("dp-sgd", 4, nothing, (4, 6, 8), noise=2, clip=1.5) / (LR * 2 * sensitivity * math.sqrt(4))
    assert (z.mean(), z.std(), (z**4).mean() / 3) == pytest.approx((0, 1, 1), abs=0.04)


def test_samples_are_drawn_independently() -> None:
    objective, at = build_objective(np.eye(40), -np.ones(40)), torch.zeros(40).double()  # gradient k is unit vector k
    objective.pass_size = 40
    taken = torch.stack(
        [ClippedSum(at, 1.0, 0.25, RandomSource(bytes([key]))).compute(objective) for key in range(200)]
    )
    assert taken.unique().tolist() == [0, 1]
    assert taken.sum(1).mean() == pytest.approx(10, rel=0.06)
    assert taken.sum(1).var() == pytest.approx(7.5, rel=0.3), "0 for batches of a fixed size"


@for_each(value=[-1e6, 1e200, math.inf, math.nan], before=[None, torch.zeros(D).double()])
def test_one_sample_moves_a_sum_by_at_most_the_radius(value: float, before: Tensor | None) -> None:
    (a, b), effect = DATA[0], ClippedSum(torch.ones(D).double(), 0.1, 1.0, SOURCE, before)
    added = build_objective(np.vstack([a, np.full(D, value)]), np.append(b, 1))
    moved = (effect.compute(added) - effect.compute(build_objective(a, b))).norm()
    assert moved == pytest.approx(0.1 if value == -1e6 else 0)


def test_both_gradients_of_a_difference_have_the_same_dropout() -> None:
    module = nn.Sequential(nn.Dropout(), nn.Linear(D, 1, bias=False))
    objective, at = build_objective(np.ones((9, D)), np.ones(9), module), torch.ones(D).double()
    assert len(compute_sample_gradients(objective, at, objective.load_samples()).unique(dim=0)) > 1
    for radius in (None, 0.0):
        assert not ClippedSum(at, radius, 1.0, SOURCE, at.clone()).compute(objective).any()


@for_each(section=[config.GRU(name="gru", width=4), config.GPT(name="gpt", width=8, layers=1)])
def test_language_models_have_gradients_of_single_samples(section: config.Model) -> None:
    text = torch.arange(12).view(3, 4) % 5
    objective = build_objective(text, text, build_model(section, (4,), 5, 0, torch.float64, Path()))
    objective.loss = next_character_loss
    at, samples = flat_parameters(objective.module), objective.load_samples()
    expected = objective.differentiate(at, Batch(text[1:2], text[1:2], 0)).gradient
    torch.testing.assert_close(compute_sample_gradients(objective, at, samples)[1], expected)


def test_gradients_are_those_of_autograd_with_shared_and_frozen_parameters() -> None:
    first, second, frozen = nn.Linear(D, D), nn.Linear(D, D), nn.Linear(D, 1).requires_grad_(False)
    second.weight = first.weight
    objective = build_objective(*DATA[0], nn.Sequential(first, nn.LayerNorm(D), second, frozen))
    at, samples = flat_parameters(objective.module), objective.load_samples()
    for k, found in enumerate(compute_sample_gradients(objective, at, samples)):
        single = Batch(samples.inputs[k, None], samples.targets[k, None], 0)
        torch.testing.assert_close(found, objective.differentiate(at, single).gradient)
