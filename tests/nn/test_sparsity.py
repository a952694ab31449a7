"""Rules of sparsity in a plain PyTorch loop, against their equations in numpy."""

from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import mse_loss
from torch.utils.checkpoint import checkpoint

from decentral.experiment.tasks.language_models import Transformer
from decentral.experiment.tasks.objective import flat_parameters
from decentral.nn.core_subnetwork import CoreSubnetwork, add_low_rank
from decentral.nn.dynamic_pruning import DynamicPruning
from decentral.nn.rank_pruning import RankPruning
from decentral.nn.sparse_training import SparseTraining
from decentral.nn.sparsity import Sparsity
from decentral.optim.lookahead import Lookahead
from tests.support.combinations import for_each

INPUTS, TARGETS = np.split(np.random.default_rng(0).standard_normal((20, 9)), [5], axis=1)
SGDM = partial(torch.optim.SGD, lr=0.2, momentum=0.9, weight_decay=0.01)
RULES = [DynamicPruning(0.7, every=3, ramp=8), CoreSubnetwork(), RankPruning(0.8, every=3, nuclear=0.01)]


class Loop:
    def __init__(self, rule: Sparsity, optimizer: Any = SGDM, between: type[nn.Module] = nn.Sigmoid) -> None:
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(5, 6), between(), nn.Linear(6, 4, bias=False)).double()
        self.optimizer = optimizer(self.model.parameters())
        self.sparse = SparseTraining(self.model, self.optimizer, rule)

    def train(self, steps: int, forward: Any = None) -> Tensor:
        for _ in range(steps):
            self.optimizer.zero_grad()
            with self.sparse.training():
                torch.autograd.backward(mse_loss((forward or self.model)(torch.tensor(INPUTS)), torch.tensor(TARGETS)))
            self.optimizer.step()
        return flat_parameters(self.model)

    def deploy(self) -> Tensor:
        with self.sparse.deployed():
            return flat_parameters(self.model)


def split(x: Any) -> Any:
    return x[:30].reshape(6, 5), x[30:36], x[36:].reshape(4, 6)


def differentiate(x: Any) -> Any:
    first, bias, last = split(x)
    hidden = 1 / (1 + np.exp(-INPUTS @ first.T - bias))
    error = 2 * (hidden @ last.T - TARGETS) / TARGETS.size
    back = error @ last * hidden * (1 - hidden)
    return np.concatenate([(back.T @ INPUTS).ravel(), back.sum(0), (error.T @ hidden).ravel()])


def mask_of(x: Any, amount: float) -> Any:
    weights, mask = np.r_[:30, 36:60], np.ones(60)
    mask[weights[np.argsort(abs(x[weights]))[: round(amount * 54)]]] = 0
    return mask


def assert_close(found: Tensor, expected: Any) -> None:
    np.testing.assert_allclose(found.numpy(), expected, rtol=0, atol=1e-11)


@for_each(every=[1, 3, 1000], ramp=[0, 8])
def test_pruning_follows_its_equations(every: int, ramp: int) -> None:
    loop = Loop(DynamicPruning(0.7, every, ramp))
    x, momentum = loop.train(0).numpy(), np.zeros(60)
    for step in range(14):
        if step % every == 0:
            mask = mask_of(x, 0.7 * (1 - (1 - step / ramp) ** 3) if step < ramp else 0.7)
        momentum = 0.9 * momentum + differentiate(mask * x) + 0.01 * x
        x = x - 0.2 * momentum
        assert_close(loop.train(1), x)
        assert_close(loop.deploy(), mask_of(x, 0.7) * x)


@for_each(every=[1, 2, 3])
def test_the_core_follows_its_equations(every: int) -> None:
    loop, core = Loop(CoreSubnetwork(0.34, every)), np.zeros(60, bool)
    first, bias, last = split(core)
    first[:2] = bias[:2] = last[:, :2] = True
    x, momentum = loop.train(0).numpy(), np.zeros(60)
    for step in range(1, 10):
        p = core | (step % every > 0)
        momentum = np.where(p, 0.9 * momentum + differentiate(p * x) + 0.01 * x, momentum)
        x = x - 0.2 * p * momentum
        assert_close(loop.train(1), x)
        assert_close(loop.deploy(), core * x)


@for_each(nuclear=[0, 0.05])
def test_rank_pruning_follows_its_equations(nuclear: float) -> None:
    def truncate(x: Any) -> Any:
        for matrix in split(x := x.copy())[::2]:
            u, sigma, vt = np.linalg.svd(matrix, full_matrices=False)
            rank = next(k for k in range(7) if sum(sigma[k:] ** 2) <= 0.2 * sum(sigma**2))
            matrix[:] = u[:, :rank] @ np.diag(sigma[:rank]) @ vt[:rank]
        return x

    loop = Loop(RankPruning(0.8, 3, nuclear))
    x, momentum = loop.train(0).numpy(), np.zeros(60)
    for step in range(1, 9):
        gradient = differentiate(x)
        for matrix, part in zip(split(x)[::2], split(gradient)[::2], strict=True):
            u, sigma, vt = np.linalg.svd(matrix, full_matrices=False)
            part[:] += nuclear * u @ np.diag(sigma > 1e-12) @ vt
        momentum = 0.9 * momentum + gradient + 0.01 * x
        x = x - 0.2 * momentum if step % 3 else truncate(x - 0.2 * momentum)
        assert_close(loop.train(1), x)
        assert_close(loop.deploy(), truncate(x))


@for_each(rule=[DynamicPruning(0), CoreSubnetwork(1), RankPruning(1, every=1)])
def test_a_rule_that_removes_nothing_is_the_optimizer(rule: Sparsity) -> None:
    loop = Loop(rule)
    plain = deepcopy(loop.model)
    optimizer = SGDM(plain.parameters())
    for _ in range(5):
        optimizer.zero_grad()
        torch.autograd.backward(mse_loss(plain(torch.tensor(INPUTS)), torch.tensor(TARGETS)))
        optimizer.step()
    assert torch.equal(loop.train(5), flat_parameters(plain))


@for_each(dtype=[torch.float32, torch.bfloat16])
def test_ties_do_not_change_the_sparsity(dtype: torch.dtype) -> None:
    weights = {"a": torch.ones(10, 30, dtype=dtype), "b": -torch.ones(7, 10, 10, dtype=dtype), "bias": torch.ones(9)}
    weights["b"][-1] = 0.5

    def count(**options: Any) -> dict[str, int]:
        return {name: int((w == 0).sum()) for name, w in DynamicPruning(0.57, **options).deploy(weights).items()}

    assert count() == {"a": 300, "b": 270}
    assert count(per="tensor") == {"a": 171, "b": 399}
    assert count(exclude="a") == count(layers=["b"]) == {"b": 399}


def test_a_wrongly_pruned_weight_comes_back() -> None:
    model, optimum = nn.Linear(2, 1, bias=False), torch.tensor([[0.0, 3.0]])
    model.load_state_dict({"weight": torch.tensor([[1.0, 0.01]])})
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    sparse, masks = SparseTraining(model, optimizer, DynamicPruning(0.5, every=4)), []
    for _ in range(200):
        optimizer.zero_grad()
        with sparse.training():
            torch.autograd.backward(mse_loss(model.weight, optimum))
        optimizer.step()
        masks += sparse.state_dict()["mask.weight"].tolist()
    assert (masks[0], masks[-1]) == ([True, False], [False, True])
    with sparse.deployed():
        assert torch.allclose(model.weight, optimum)


@for_each(optimizer=[SGDM, torch.optim.AdamW, partial(torch.optim.RMSprop, momentum=0.5, weight_decay=0.1)])
def test_a_core_step_leaves_the_other_weights_and_their_state(optimizer: Any) -> None:
    loop = Loop(CoreSubnetwork(), optimizer)
    loop.train(3)
    weight = loop.model.get_parameter("0.weight")
    tensors = [weight, *(tensor for tensor in loop.optimizer.state[weight].values() if tensor.dim())]
    before = deepcopy(tensors)
    loop.train(1)
    for now, then in zip(tensors, before, strict=True):
        assert torch.equal(now[3:], then[3:])
        assert (now[:3] != then[:3]).all()


def test_a_core_step_leaves_the_momentum_of_an_optimizer_within_another() -> None:
    class Outer(torch.optim.Optimizer):
        def __init__(self, parameters: Any) -> None:
            self.inner = SGDM(parameters)
            super().__init__(self.inner.param_groups, {})

        def step(self, closure: Any = None) -> Any:
            return self.inner.step()

    assert torch.equal(Loop(CoreSubnetwork(), Outer).train(5), Loop(CoreSubnetwork()).train(5))


def test_the_core_is_a_narrower_network() -> None:
    def build(width: int) -> nn.Module:
        layers = nn.Conv2d(1, width, 2), nn.BatchNorm2d(width), nn.Sigmoid(), nn.Conv2d(width, 2 * width, 2)
        return nn.Sequential(*layers, nn.Flatten(), nn.Linear(8 * width, 3)).double()

    torch.manual_seed(0)
    wide, narrow, rule, images = build(4), build(2), CoreSubnetwork(), torch.randn(5, 1, 4, 4).double()
    weights = dict(wide.named_parameters())
    narrow.load_state_dict({n: w[rule.locate(weights).get(n, ())] for n, w in weights.items()}, strict=False)
    with SparseTraining(wide, SGDM(wide.parameters()), rule).deployed():
        assert torch.allclose(wide(images), narrow(images))


def test_the_core_of_a_transformer_needs_its_layers() -> None:
    weights = dict(Transformer(11, 5, 8, 2, 1, 0.0).named_parameters())
    with pytest.raises(ValueError, match="name those in layers"):
        CoreSubnetwork().locate(weights)
    core = CoreSubnetwork(0.25, layers="*.hidden.0").locate(weights)
    assert sorted(weights[name][index].shape for name, index in core.items()) == [(8,), (8, 8), (8, 8)]


@for_each(case=[("core", 2), ("full", 4)])
def test_running_statistics_are_those_of_the_deployed_network(case: Any) -> None:
    norm: Any = partial(nn.BatchNorm1d, 6)
    loop = Loop(CoreSubnetwork(every=3, deployed=case[0]), between=norm)
    loop.train(6)
    assert loop.model.get_buffer("1.num_batches_tracked") == case[1]


@for_each(rule=RULES)
def test_a_loop_resumes_with_the_same_bits(rule: Sparsity) -> None:
    stopped, resumed = Loop(rule), Loop(rule)
    stopped.train(5)
    for part in ("model", "optimizer", "sparse"):
        getattr(resumed, part).load_state_dict(getattr(stopped, part).state_dict())
    assert torch.equal(resumed.train(6), Loop(rule).train(11))


def test_recomputed_activations_see_the_pruned_weights() -> None:
    loop = Loop(RULES[0])
    assert torch.equal(loop.train(6, partial(checkpoint, loop.model, use_reentrant=False)), Loop(RULES[0]).train(6))


@for_each(rule=RULES)
def test_a_divergence_is_not_hidden(rule: Sparsity) -> None:
    loop = Loop(rule)
    loop.model.get_parameter("0.weight").data[0, 0] = torch.nan
    loop.train(4)
    assert loop.deploy().isnan().any()


def test_mistakes_in_the_loop_are_named() -> None:
    loop = Loop(CoreSubnetwork())
    dense = loop.train(1)
    with pytest.raises(RuntimeError, match="exit that context first"), loop.sparse.training():
        loop.optimizer.step()
    assert torch.equal(loop.train(0), dense)
    with pytest.raises(RuntimeError, match="closure"):
        loop.optimizer.step(lambda: 0.0)
    with pytest.raises(RuntimeError, match="without training"):
        loop.optimizer.step()
    with pytest.raises(ValueError, match="differs in mask"):
        loop.sparse.load_state_dict(Loop(RULES[0]).sparse.state_dict())
    for rule in (DynamicPruning, CoreSubnetwork, RankPruning):
        with pytest.raises(ValueError, match="=90; required: a fraction"):
            rule(90)


def test_lookahead_takes_all_weights_back_after_a_core_step() -> None:
    plain, ahead = Loop(CoreSubnetwork()), Loop(CoreSubnetwork(), lambda p: Lookahead(SGDM(p), k=4, alpha=0.5))
    torch.testing.assert_close(ahead.train(4), (plain.train(0) + plain.train(4)) / 2)


def test_the_nuclear_norm_counts_under_a_scaler_with_a_fused_optimizer() -> None:
    def train(scale: float) -> Tensor:
        loop = Loop(RankPruning(nuclear=0.1), partial(SGDM, fused=True))
        scaler = torch.GradScaler("cpu", init_scale=scale)
        with loop.sparse.training():
            scaler.scale(loop.model(torch.tensor(INPUTS)).mean()).backward()
        scaler.step(loop.optimizer)
        return flat_parameters(loop.model)

    torch.testing.assert_close(train(1024), train(1))


def test_the_low_rank_core_follows_its_equations() -> None:
    torch.manual_seed(0)
    model = add_low_rank(nn.Sequential(nn.Linear(5, 4, bias=False)).double(), rank=2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    sparse = SparseTraining(model, optimizer, CoreSubnetwork(low_rank=True))
    W, U, V = (weight.detach().numpy().copy() for weight in model.parameters())
    for step in range(1, 7):
        with sparse.training():
            torch.autograd.backward(mse_loss(model(torch.tensor(INPUTS)), torch.tensor(TARGETS)))
        optimizer.step()
        optimizer.zero_grad()
        is_full = step % 2
        G = 2 * (INPUTS @ (is_full * W + U @ V).T - TARGETS).T @ INPUTS / TARGETS.size
        W, U, V = W - 0.2 * is_full * G, U - 0.2 * G @ V.T, V - 0.2 * U.T @ G
        assert_close(model[0].weight.detach(), W + U @ V)
        with sparse.deployed():
            assert_close(model[0].weight.detach(), U @ V)


def test_a_low_rank_core_needs_factors_and_has_no_width() -> None:
    with pytest.raises(ValueError, match=r"no low-rank factors .* decentral\.nn\.add_low_rank"):
        Loop(CoreSubnetwork(low_rank=True))
    with pytest.raises(ValueError, match="width"):
        CoreSubnetwork(0.3, low_rank=True)
