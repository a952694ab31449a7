"""Ghost noise and penalties against their definitions."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

from decentral.nn.ghost_noise import GhostNoise, add_ghost_noise
from decentral.nn.penalties import SpectralPenalty, WassersteinPenalty, estimate_spectral_norm
from tests.support.combinations import for_each


@pytest.fixture(autouse=True)
def seed() -> None:
    torch.manual_seed(0)


def build_model() -> nn.Sequential:
    return nn.Sequential(nn.Conv1d(2, 4, 3), nn.GroupNorm(2, 4), nn.Flatten(), nn.Linear(12, 3)).double()


@for_each(shape=[(6, 3), (6, 3, 4), (5, 3, 2, 4)], dim=[1, -1], parts=[(True, True), (True, False), (False, True)])
def test_noise_and_its_gradient_are_those_of_ghost_batches(
    shape: tuple[int, ...], dim: int, parts: tuple[bool, bool]
) -> None:
    x = (3 + torch.randn(shape, dtype=torch.float64)).requires_grad_()
    torch.manual_seed(1)
    found = GhostNoise(4, shift=parts[0], scale=parts[1], dim=dim)(x)
    found.sum().backward()
    torch.manual_seed(1)
    batch, axes = x.detach().numpy(), tuple(axis for axis in range(x.ndim) if axis != dim % x.ndim)
    for sample, drawn in enumerate(torch.randint(len(x), (len(x), 4)).numpy()):
        shift = (batch[drawn].mean(axes, keepdims=True) - batch.mean(axes, keepdims=True))[0] * parts[0]
        ratio = (batch[drawn].var(axes, keepdims=True) + 1e-3) / (batch.var(axes, keepdims=True) + 1e-3)
        scale = np.sqrt(ratio[0]) ** parts[1]
        np.testing.assert_allclose(found[sample].detach(), (batch[sample] - shift) / scale, rtol=1e-9)
        np.testing.assert_allclose(x.grad[sample].numpy() * scale, 1, rtol=1e-9)


def test_the_noise_falls_with_the_size_of_ghost_batches() -> None:
    x = torch.randn(4000, 2, 5)
    for size in (2, 32):
        shifts = (GhostNoise(size, scale=False)(x) - x)[:, :, 0]
        torch.testing.assert_close(shifts.var(0), x.mean(2).var(0) / size, rtol=0.1, atol=0)
    torch.testing.assert_close(GhostNoise(100_000)(x[:8]), x[:8], rtol=0, atol=0.02)
    assert GhostNoise(2).eval()(x) is x


def test_a_model_with_noise_evaluates_and_saves_as_the_plain_one() -> None:
    plain, x = build_model(), torch.randn(8, 2, 5, dtype=torch.float64)
    noisy = deepcopy(plain)
    assert add_ghost_noise(noisy, 2) == ["1"]
    plain.load_state_dict(noisy.state_dict())
    assert not torch.allclose(noisy(x), plain(x))
    assert torch.equal(deepcopy(noisy).eval()(x), plain(x))


def test_layers_are_chosen_by_kind_or_name() -> None:
    assert add_ghost_noise(nn.Sequential(nn.Linear(2, 2), nn.ReLU(), nn.Linear(2, 2))) == ["0"]
    assert add_ghost_noise(nn.TransformerEncoderLayer(4, 1, 4), after="*") == ["linear1", "linear2", "norm1", "norm2"]
    with pytest.raises(ValueError, match="layer '2'; the first are: 0, 1, 3"):
        add_ghost_noise(build_model(), after=["0", "2"])


@for_each(iterations=[None, 500])
def test_the_gradient_of_the_spectral_norm_is_u_v(iterations: int | None) -> None:
    matrix = torch.randn(5, 7, dtype=torch.float64, requires_grad=True)
    left, values, right = np.linalg.svd(matrix.detach().numpy())
    (found := estimate_spectral_norm(matrix, iterations)).backward()
    assert found.item() == pytest.approx(values[0])
    np.testing.assert_allclose(matrix.grad, np.outer(left[:, 0], right[0]), atol=1e-9)
    assert estimate_spectral_norm(torch.zeros(3, 3), iterations) == 0


def test_eight_iterations_come_within_a_tenth_on_random_matrices() -> None:
    for matrix in torch.randn(20, 64, 128):
        assert 0.9 < estimate_spectral_norm(matrix) / torch.linalg.matrix_norm(matrix, 2) < 1 + 1e-6


@for_each(toward=["start", "one"])
def test_the_spectral_penalty_is_its_formula(toward: str) -> None:
    def measure(model: nn.Sequential) -> np.ndarray:
        kernel, first, gain, second, matrix, third = (each.detach().numpy() for each in model.parameters())
        return np.array(
            [*gain, *(np.linalg.norm(each, 2) for each in (kernel.reshape(4, 6), matrix, first, second, third))]
        )

    model = build_model()
    penalty = SpectralPenalty(model, 0.3, toward, iterations=None)
    target = measure(model) if toward == "start" else np.array([1] * 6 + [0] * 3)
    for parameter in model.parameters():
        nn.init.normal_(parameter)
    assert penalty(model).item() == pytest.approx(0.3 * np.sum((measure(model) ** 2 - target**2) ** 2))


def test_there_is_no_penalty_at_the_start_or_for_orthogonal_weights() -> None:
    model, layer = build_model(), nn.Linear(6, 4, bias=False)
    nn.init.orthogonal_(layer.weight)
    assert SpectralPenalty(model)(model) == WassersteinPenalty(model)(model) == 0
    assert SpectralPenalty(layer, 1, "one")(layer) < 1e-10


def test_the_wasserstein_penalty_ignores_the_order_of_weights() -> None:
    layer = nn.Linear(6, 4)
    layer.bias.requires_grad_(False)
    penalty = WassersteinPenalty(layer, 2)
    layer.weight.data = layer.weight.data.flatten()[torch.randperm(24)].view(4, 6) + 0.5
    layer.bias += 1
    assert penalty(layer).item() == pytest.approx(2 * 24 * 0.5**2)


@for_each(kind=[SpectralPenalty, WassersteinPenalty])
def test_the_state_dict_holds_the_start(kind: type) -> None:
    first, later = kind(build_model()), build_model()
    resumed = kind(later)
    resumed.load_state_dict(first.state_dict())
    assert resumed(later) == first(later) > 0
