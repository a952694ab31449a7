"""The rules in plain PyTorch, on a model whose gradient for a sample is that sample."""

import io
from copy import deepcopy
from math import ceil, nan
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from decentral.optim import sample_gradients
from decentral.optim.batch_scaling import compute_lr_factor
from decentral.optim.batch_sizes import BatchSizeController, DiveBatch, NormTest


def show(sizes: BatchSizeController, gradients: Any) -> int:
    """Return the size after a batch with these gradients `(b, d)`."""
    inputs = torch.tensor(gradients, dtype=torch.float64)
    sizes.observe(nn.Linear(inputs.shape[1], 1, bias=False).double(), lambda out, _: out.mean(), inputs, inputs)
    sizes.step()
    return sizes.size


def test_divebatch_at_the_extremes_of_diversity() -> None:
    assert show(DiveBatch(1, 99, samples=40, delta=3), np.ones((40, 1))) == 3
    assert show(DiveBatch(1, 99, samples=40, delta=0.5), np.eye(40)) == 20
    assert show(DiveBatch(2, 99, samples=2), [[1], [-1]]) == 98
    assert show(DiveBatch(2, 99, samples=2), [[1], [nan]]) == 98


def test_the_norm_test_without_noise_and_without_signal() -> None:
    assert show(NormTest(4, 64, eta=0.01), np.full((4, 3), 0.7)) == 4
    assert show(NormTest(4, 64), np.zeros((4, 3))) == 4
    sizes, random = NormTest(4, 64), np.random.default_rng(0)
    assert [show(sizes, random.normal(size=(sizes.size, 50))) for _ in range(4)][-1] == 64


def test_both_rules_follow_their_equations_and_never_fall() -> None:
    random, dive, norm = np.random.default_rng(0), DiveBatch(3, 9999, samples=31, delta=2), NormTest(3, 9999, every=2)
    by_diversity = by_norm = 3
    for noise in (1, 3, 0.1, 8):
        g = 1 + noise * random.normal(size=(30, 5))
        assert show(dive, g[:15]) == by_diversity
        by_diversity = max(by_diversity, 3 * ceil(2 * 30 * (g**2).sum() / (g.sum(0) ** 2).sum() / 3))
        assert show(dive, g[15:]) == by_diversity
        by_norm = max(by_norm, 3 * ceil(g.var(0, ddof=1).sum() / (0.25 * (g.mean(0) ** 2).sum()) / 3))
        assert show(norm, g) == by_norm == show(norm, g - g.mean(0))  # the second is not tested


def test_sums_are_those_of_autograd_and_change_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sample_gradients, "_MAX_NUMBERS", 100)  # several passes
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 2).eval())
    inputs, targets, twin = torch.randn(7, 3), torch.arange(7) % 2, deepcopy(model).eval()
    random = torch.get_rng_state()
    found = sample_gradients.sum_sample_gradients(model, cross_entropy, inputs, targets)
    losses = [cross_entropy(twin(x[None]), y[None]) for x, y in zip(inputs, targets, strict=True)]
    g = torch.stack([torch.cat([b.flatten() for b in torch.autograd.grad(f, [*twin.parameters()])]) for f in losses])
    torch.testing.assert_close(found, (g.sum(0), g.square().sum()))
    torch.testing.assert_close(model.state_dict(), twin.state_dict(), rtol=0, atol=0)
    assert [layer.training for layer in model] == [True, True, True, False]
    assert torch.equal(random, torch.get_rng_state())
    assert all(parameter.grad is None for parameter in model.parameters())


def test_a_state_saved_within_an_epoch_goes_on() -> None:
    one, other = (DiveBatch(2, 99, samples=40, delta=0.5) for _ in range(2))
    show(one, np.eye(40)[:10])
    torch.save(one.state_dict(), file := io.BytesIO())
    other.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    assert show(other, np.eye(40)[10:]) == 20


def test_merged_batches_follow_the_size_and_lose_no_sample() -> None:
    sizes, found = NormTest(2, 6), []
    for (batch,) in sizes.merge((part,) for part in torch.arange(9).split(2)):
        found.append(batch.tolist())
        sizes.step(3)
    assert found == [[0, 1], [2, 3, 4, 5], [6, 7, 8]]
    with pytest.raises(ValueError, match="give the loader batch_size=2"):
        next(sizes.merge([(torch.arange(3),)]))


def test_the_rule_of_the_rate_is_that_of_the_optimizer() -> None:
    parameters = [nn.Parameter(torch.zeros(1))]
    assert compute_lr_factor(torch.optim.SGD(parameters, lr=1), 64, 16) == 4
    assert compute_lr_factor(torch.optim.AdamW(parameters), 64, 16) == 2
    with pytest.raises(ValueError, match="Rprop, for which no rule"):
        compute_lr_factor(torch.optim.Rprop(parameters), 64, 16)
