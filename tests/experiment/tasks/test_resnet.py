"""ResNet-20: its size, and its norms against their definitions."""

from pathlib import Path

import numpy as np
import pytest
import torch

from decentral.config.loading import validate_sections
from decentral.experiment.tasks.models import build_model
from decentral.experiment.tasks.resnet import EvoNorm, ResidualBlock
from tests.support.combinations import for_each


@for_each(norm=["batch", "group", "evo"])
def test_it_has_the_parameters_of_resnet20_and_twenty_layers(norm: str) -> None:
    """The exact count is ours; He et al. 2016 round it to 0.27 million."""
    section = validate_sections(model={"name": "resnet20", "norm": norm}).model
    model = build_model(section, (3, 32, 32), 10, 0, torch.float32, Path())
    assert sum(parameter.numel() for parameter in model.parameters()) == 269_722
    assert sum(parameter.ndim > 1 for parameter in model.parameters()) == 20
    images = torch.randn(3, 3, 9, 9, generator=torch.Generator().manual_seed(0))
    is_alone = torch.allclose(model(images)[:2], model(images[:2]), atol=1e-5)
    assert is_alone == (norm != "batch")


@pytest.mark.parametrize("channels", [16, 64])
def test_evonorm_is_the_swish_over_the_deviation_of_a_group(channels: int) -> None:
    rng = np.random.default_rng(0)
    x, weight, bias = (rng.normal(size=shape) for shape in ((2, channels, 3, 3), channels, channels))
    layer = EvoNorm(channels).double()
    layer.load_state_dict({"weight": torch.tensor(weight), "bias": torch.tensor(bias)})
    size = max(1, channels // 32)
    expected = np.empty_like(x)
    for sample, channel in np.ndindex(2, channels):
        group = x[sample, channel // size * size :][:size]
        swish = x[sample, channel] / (1 + np.exp(-x[sample, channel]))
        expected[sample, channel] = weight[channel] * swish / np.sqrt(group.var() + 1e-5) + bias[channel]
    assert np.allclose(layer(torch.tensor(x)).detach(), expected)


def test_a_shortcut_that_halves_the_image_keeps_pixels_and_adds_zeros() -> None:
    block = ResidualBlock(2, 4, "group")
    torch.nn.init.zeros_(block.residual[-1].weight)
    x = torch.rand(1, 2, 5, 5)
    assert torch.equal(block(x), torch.cat([x[:, :, ::2, ::2], torch.zeros(1, 2, 3, 3)], dim=1))
