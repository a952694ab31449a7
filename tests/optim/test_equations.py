"""Each optimizer against its equations, and the reductions and invariants that follow from them."""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn import Parameter
from torch.optim import SGD, Adam, AdamW, Optimizer

from decentral import optim
from decentral.interface.optimizer_state import iterate_state_tensors
from tests.optim import oracles
from tests.optim.oracles import STEPS, Array, Gradient
from tests.support.combinations import for_each

START, *NOISE = np.random.default_rng(0).normal(size=(STEPS + 2, 4, 8))
ROTATIONAL = {"sgd": optim.RotationalSGD, "adamw": optim.RotationalAdamW, "lion": optim.RotationalLion}
SUBSPACES = ["columns", "rows", "coordinates", "blocks", "svd"]
assert_close = partial(np.testing.assert_allclose, rtol=0, atol=1e-8)


def noisy(x: Array, t: int) -> Array:
    return np.tanh(x) + NOISE[t]


def constant(x: Array, t: int) -> Array:
    return NOISE[0]


def descend(
    build: Callable[..., Optimizer], gradient: Gradient = noisy, parts: int = 2, start: Array = START, **options: Any
) -> Array:
    """Return the matrix before and after each step; its rows are split into groups of one parameter."""
    parameters = [Parameter(torch.tensor(part)) for part in np.split(start, parts)]
    optimizer, path = build([{"params": [each]} for each in parameters], **options), [start]
    for t in range(1, STEPS + 1):
        for parameter, part in zip(parameters, np.split(gradient(path[-1], t), parts), strict=True):
            parameter.grad = torch.tensor(part)
        optimizer.step()
        path.append(torch.cat(parameters).detach().numpy())
    return np.array(path)


@pytest.mark.parametrize(
    ("name", "oracle", "options"),
    [
        *[("AdaBelief", oracles.adabelief, {"eps": eps}) for eps in (1e-16, 1e-3)],
        *[("DiffGrad", oracles.diffgrad, {"eps": eps}) for eps in (1e-8, 1e-3)],
        ("AdaGradNorm", oracles.adagrad_norm, {}),
        *[("MFAC", oracles.mfac, {"history": m, "damping": 0.1, "momentum": 0.6}) for m in (0, 1, 7)],
        ("MFAC", oracles.mfac, {"history": 512, "damping": 1e-5, "momentum": 0}),
        *[
            (kind.__name__, partial(oracles.rotational, name), {"center": center})
            for name, kind in ROTATIONAL.items()
            for center in (True, False)
        ],
    ],
)
def test_steps_are_those_of_the_equations(name: str, oracle: Any, options: dict[str, Any]) -> None:
    options = {"lr": 0.01, "weight_decay": 0.2, **options}
    assert_close(descend(getattr(optim, name), **options)[-1], oracle(START, noisy, **options))


@pytest.mark.parametrize(
    ("name", "option", "total"),
    [
        ("AdaBelief", "ams_bound", -4.098789940282144),
        ("AdaBelief", "fixed_decay", -2.3931123415300135),
        ("AdaBelief", "rectify", -4.283676777612651),
        ("DiffGrad", "ams_bound", -4.370308194687889),
        ("DiffGrad", "fixed_decay", -2.614340072539707),
        ("DiffGrad", "rectify", -4.458055017569418),
    ],
)
def test_options_of_a_group_work_as_in_pytorch_optimizer(name: str, option: str, total: float) -> None:
    """Earlier releases took their steps by that package; `total` is the sum of the weights with its version 4.1.0."""

    def build(groups: list[dict[str, Any]], **options: Any) -> Optimizer:
        return getattr(optim, name)([group | {option: True} for group in groups], **options)

    assert_close(descend(build, lr=0.01, betas=(0.9, 0.9), weight_decay=0.02, weight_decouple=True)[-1].sum(), total)


@for_each(name=["AdaBelief", "DiffGrad"])
def test_the_other_options_of_a_group_in_pytorch_optimizer_are_refused(name: str) -> None:
    for option, value in {"adanorm": True, "adanorm_r": 0.95, "adam_debias": True}.items():
        with pytest.raises(ValueError, match=f"found {option}, which only the package"):
            getattr(optim, name)([{"params": [torch.zeros(1)], option: value}])
    getattr(optim, name)([{"params": [torch.zeros(1)], "adanorm": False}])


def test_adabelief_takes_a_huge_but_finite_step_if_the_gradient_is_its_mean() -> None:
    path = descend(optim.AdaBelief, constant, lr=1.0, betas=(0.0, 0.999))
    assert np.allclose(np.diff(path, axis=0), -NOISE[0] / np.sqrt(1e-16 / 0.001))


def test_diffgrad_is_adam_at_half_the_rate_from_the_second_equal_gradient() -> None:
    own, adam = (np.diff(descend(kind, constant, eps=1e-14), axis=0) for kind in (optim.DiffGrad, Adam))
    assert_close(own[0], adam[0] / (1 + np.exp(-abs(NOISE[0]))))
    assert_close(own[1:], adam[1:] / 2)


def test_mfac_is_accurate_in_float32_with_its_small_damping() -> None:
    options = {"lr": 0.01, "history": 8, "damping": 1e-5, "momentum": 0, "weight_decay": 0}
    path = descend(optim.MFAC, lambda x, t: noisy(x, t).astype("f"), start=START.astype("f"), **options)
    assert_close(path[-1], oracles.mfac(START, noisy, **options), atol=1e-5)


def test_mfac_counts_a_missing_gradient_as_zero() -> None:
    ends = []
    for missing in (None, torch.zeros(4, 8).double()):
        rare, x = (Parameter(torch.tensor(START)) for _ in range(2))
        optimizer = optim.MFAC([rare, x], history=3)
        for t in range(9):
            rare.grad, x.grad = torch.tensor(NOISE[-t]) if t % 2 else missing, torch.tensor(NOISE[t])
            optimizer.step()
        ends.append(x.detach())
    assert_close(*ends)


def heavy_ball(groups: Any) -> Optimizer:
    return SGD(groups, 0.1, 0.9)


def look_ahead(k: Any, alpha: Any, momentum: Any = "keep") -> Array:
    kind = optim.Lookahead if isinstance(k, int) else optim.MultilayerLookahead
    return descend(lambda groups: kind(heavy_ball(groups), k, alpha, momentum))


@for_each(momentum=["keep", "reset", "pullback"])
def test_lookahead_is_its_recursion(momentum: str) -> None:
    for k, alpha in [([4], [0.8]), ([3, 2, 2], [0.8, 0.6, 0.3])]:
        assert_close(look_ahead(k, alpha, momentum)[-1], oracles.lookahead(START, noisy, k, alpha, momentum))


def test_layers_of_lookahead_reduce() -> None:
    assert np.array_equal(look_ahead([2, 3], [1, 1]), descend(heavy_ball))
    assert np.array_equal(look_ahead([3], [0.7]), look_ahead(3, 0.7))
    assert_close(look_ahead([3, 1], [0.8, 0.5]), look_ahead(3, 0.4))
    nested = descend(lambda groups: optim.Lookahead(optim.Lookahead(heavy_ball(groups), 2, 0.7), 2 * 3, 0.4))
    assert np.array_equal(look_ahead([2, 3], [0.7, 0.4]), nested)


@pytest.mark.parametrize(("before_step", "kept"), [(0, 1), (1, 0.75), (2, 1), (3, 0.75)])
def test_lookahead_keeps_all_of_gossip_between_its_cycles_and_alpha_within(before_step: int, kept: float) -> None:
    x = Parameter(torch.zeros(1))
    optimizer = optim.Lookahead(SGD([x]), 2, 0.75)
    for step in range(6):
        x.data, x.grad = x.data + (step == before_step), torch.zeros(1)
        optimizer.step()
    assert x.item() == kept


@pytest.mark.parametrize(("name", "angle"), [("sgd", 0.010260), ("adamw", 0.003244), ("lion", 0.002102)])
def test_neurons_keep_their_norms_and_turn_by_the_angle_although_gossip_shrinks_them(name: str, angle: float) -> None:
    draw = partial(torch.randn, 6, 8, 3, 3, generator=torch.Generator().manual_seed(0))
    x = Parameter(draw().contiguous(memory_format=torch.channels_last))
    optimizer, norms, angles = ROTATIONAL[name]([x], lr=0.01, weight_decay=0.01), x.data.flatten(1).norm(dim=1), []
    for _ in range(120):
        before, x.grad = x.data.flatten(1).double(), draw()
        optimizer.step()
        rows = x.data.flatten(1)
        assert_close(rows.norm(dim=1) / norms, 1, atol=1e-6)
        assert_close(rows.mean(1), 0, atol=1e-6)
        angles.append(torch.cosine_similarity(before, rows.double()).acos().mean())
        x.data = (1 - angle / 5) * x.data
    assert np.mean(angles[60:]) == pytest.approx(angle, rel=0.02)
    x.data *= 0.5 / (1 - angle / 5)
    optimizer.step()
    assert_close(x.data.flatten(1).norm(dim=1) / norms, 0.5 + angle / 4, atol=angle / 40)


@for_each(start=[START[0], 0 * START, 0 * START + 1, START[:, :1], START[:, :2]])
def test_what_cannot_turn_takes_the_original_step(start: Array) -> None:
    run = partial(descend, gradient=lambda x, t: np.cos(x + t), start=start, lr=0.1, weight_decay=0.1)
    assert_close(run(optim.RotationalAdamW), run(AdamW))
    assert_close(run(optim.RotationalSGD), run(SGD, momentum=0.9))


@for_each(subspace=SUBSPACES)
def test_frugal_lies_between_adamw_and_sign_sgd(subspace: str) -> None:
    run = partial(descend, optim.FRUGAL, subspace=subspace, every=5, lr=0.1)
    assert_close(run(density=1, weight_decay=0.2), descend(AdamW, lr=0.1, weight_decay=0.2))
    assert_close(run(density=0), descend(SGD, lambda x, t: np.sign(noisy(x, t)), lr=0.1))


@for_each(subspace=SUBSPACES)
def test_frugal_is_its_equation(subspace: str) -> None:
    def build(groups: Any, **options: Any) -> Optimizer:
        return optim.FRUGAL([group["params"][0] for group in groups], 0.1, subspace=subspace, every=5, **options)

    run = partial(descend, build, parts=4 if subspace == "blocks" else 1)
    moved = np.diff(run(constant, sign_scale=0), axis=0) != 0  # without signSGD, only the subspace moves

    def project(g: Array, t: int) -> Array:
        if subspace == "svd":
            return np.kron(np.linalg.svd(g)[0][:, :1].T, np.eye(8))
        return np.eye(32)[moved[t - 1].ravel()]

    assert_close(run(weight_decay=0.2, sign_scale=0.3)[-1], oracles.frugal(START, noisy, project))
    if subspace != "svd":
        assert (moved.mean(axis=(1, 2)) == 0.25).all()
        assert (moved[0].all(0).sum(), moved[0].all(1).sum()) == {"columns": (2, 0), "coordinates": (0, 0)}.get(
            subspace, (0, 1)
        )
        assert (moved != moved[0]).any()
        assert not np.array_equal(run(), run(seed=1))


@for_each(subspace=SUBSPACES)
def test_frugal_has_state_for_its_subspace_alone(subspace: Any) -> None:
    weights = [Parameter(torch.zeros(8, 4)) for _ in range(4)]
    optimizer = optim.FRUGAL(weights, subspace=subspace, every=1)
    for _ in range(5):
        for x in weights:
            x.grad = torch.ones_like(x)
        optimizer.step()
    basis = 4 if subspace == "svd" else 0
    assert sum(each.numel() for each in iterate_state_tensors(optimizer)) == 4 * (2 * 0.25 * 32 + basis)
