"""ResNet-20 for small images, with BatchNorm, GroupNorm or EvoNorm.

A 3x3 convolution is followed by three stages of three blocks, with 16, 32 and 64 channels, the mean over all pixels and
a linear layer. A shortcut that halves the image leaves out pixels and adds channels of zeros (option A of the paper).
For three colors and ten classes, that makes 269,722 parameters with each of the norms.

EvoNorm-S0 takes the place of a norm and the ReLU after it. With s the standard deviation over a group of channels:

    y = gamma x sigmoid(x) / s + beta

As in the code of Lin et al. 2021, the sigmoid has no parameter, and there are up to 32 groups. The norm before a
block's sum has no ReLU; it is GroupNorm here, where their code has BatchNorm without running statistics.

References: He, Zhang, Ren and Sun 2016 (arXiv:1512.03385), section 4.2; Liu et al. 2020 (arXiv:2004.02967).
"""

from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn.functional import pad, relu, silu

Norm = Literal["batch", "group", "evo"]

WIDTHS = (16, 32, 64)
BLOCKS = 3
"""Blocks in a stage."""
GROUPS = 2
"""Groups of GroupNorm, as in Lin et al. 2021."""
EVO_GROUPS = 32
EPS = 1e-5


class EvoNorm(nn.Module):
    """EvoNorm-S0: `(b, channels, H, W)` to the same shape, for each sample alone."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.groups = min(EVO_GROUPS, channels)
        self.weight = nn.Parameter(torch.ones(channels, device="cpu"))
        self.bias = nn.Parameter(torch.zeros(channels, device="cpu"))

    def forward(self, x: Tensor) -> Tensor:
        grouped = x.reshape(len(x), self.groups, -1)
        variance = (grouped - grouped.mean(2, keepdim=True)).square().mean(2)  # `var` is slow on a CPU
        scale = (variance + EPS).rsqrt().repeat_interleave(len(self.weight) // self.groups, dim=1) * self.weight
        return torch.addcmul(self.bias[:, None, None], silu(x), scale[:, :, None, None])


def _build_convolution(planes: int, channels: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(planes, channels, 3, stride, padding=1, bias=False)
    nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")
    return convolution


def _build_norm(norm: Norm, channels: int) -> nn.Module:
    return nn.BatchNorm2d(channels) if norm == "batch" else nn.GroupNorm(GROUPS, channels)


def _build_activation(norm: Norm, channels: int) -> nn.Module:
    """Return a norm with the nonlinearity that follows it."""
    return EvoNorm(channels) if norm == "evo" else nn.Sequential(_build_norm(norm, channels), nn.ReLU())


class ResidualBlock(nn.Module):
    """Two convolutions beside a shortcut. If it has more channels than its input, it halves the image."""

    def __init__(self, planes: int, channels: int, norm: Norm) -> None:
        super().__init__()
        self.added = channels - planes
        self.residual = nn.Sequential(
            _build_convolution(planes, channels, stride=2 if self.added else 1),
            _build_activation(norm, channels),
            _build_convolution(channels, channels),
            _build_norm(norm, channels),
        )

    def forward(self, x: Tensor) -> Tensor:
        shortcut = pad(x[:, :, ::2, ::2], (0, 0, 0, 0, 0, self.added)) if self.added else x
        return relu(self.residual(x) + shortcut)


def build_resnet20(planes: int, classes: int, norm: Norm) -> nn.Module:
    """Build a model that maps images `(b, planes, H, W)` of any size to logits `(b, classes)`."""
    widths = [WIDTHS[0], *(width for width in WIDTHS for _ in range(BLOCKS))]
    blocks = [ResidualBlock(widths[index], widths[index + 1], norm) for index in range(len(widths) - 1)]
    stem = [_build_convolution(planes, WIDTHS[0]), _build_activation(norm, WIDTHS[0])]
    return nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(WIDTHS[-1], classes))
