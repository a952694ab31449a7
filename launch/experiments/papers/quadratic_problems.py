"""The least-squares problems of `paper_relay` and `paper_saturation`, and their model."""

import torch
from torch import Tensor, nn

from decentral.data.dataset import Data, half_mean_squared_error

DIMENSION = 10
"""Unknowns of RelaySGD's problems, and rows of each node."""


class ZeroLinear(nn.Linear):
    """A linear model without bias, whose weights begin at 0."""

    def __init__(self, features: int = DIMENSION) -> None:
        super().__init__(features, 1, bias=False)
        nn.init.zeros_(self.weight)


def draw_relay_problem(nodes: int, zeta2: float, distance: float, draw: int = 0) -> Data:
    """Draw a problem of Vogels et al. 2021 (arXiv:2110.04175), from the same random numbers as their program.

    Node i minimizes f_i(x) = 1/2 ||A_i x - b_i||^2, and the singular values of A_i are evenly spaced from 0.5 to 1. The
    test loss is the error that the authors report: twice the amount by which the mean of the f_i exceeds its minimum.

    Args:
        nodes: the number of nodes.
        zeta2: the heterogeneity, the mean of ||grad f_i||^2 at the optimum.
        distance: the distance of the optimum from 0.
        draw: the authors' seed.
    """
    generator = torch.Generator().manual_seed(draw)
    matrices = _draw_normal(generator, nodes, DIMENSION, DIMENSION)
    own_optima = _draw_normal(generator, nodes, DIMENSION, 1)
    direction = _draw_normal(generator, DIMENSION, 1)

    left, _, right = torch.linalg.svd(matrices)
    matrices = left * torch.linspace(0.5, 1, DIMENSION, dtype=torch.float64) @ right
    hessians = matrices.mT @ matrices
    own_optima -= torch.linalg.solve(hessians.sum(0), (hessians @ own_optima).sum(0))  # their joint optimum is now 0
    own_optima *= (zeta2 * nodes) ** 0.5 / (hessians @ own_optima).norm()
    optimum = distance * direction / direction.norm()

    matrices = matrices * DIMENSION**0.5  # since the loss is a mean over a node's rows
    inputs = matrices.flatten(0, 1)
    targets = (matrices @ (optimum + own_optima)).flatten(0, 1)
    test_inputs = 2**0.5 * inputs
    shards = torch.arange(nodes * DIMENSION).chunk(nodes)
    return Data(inputs, targets, test_inputs, test_inputs @ optimum, half_mean_squared_error, None, shards)


def draw_noisy_problem(features: int, samples: int = 4096) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Draw least squares with exact targets, whose gradient noise M is about the number of features.

    The features are normal, with variances from a quarter of the largest to the largest. The loss at 0 is about 1.
    Returns the training inputs and targets, and 256 test inputs and targets.
    """
    variances = torch.linspace(0.25, 1, features, dtype=torch.float64)
    scale = 10 / features**0.5  # puts the best learning rates near those of a neural network, for any `features`
    inputs = _draw_normal(torch.Generator().manual_seed(0), samples + 256, features) * (scale * variances).sqrt()
    targets = inputs.sum(1, keepdim=True) * (2 / (scale * variances.sum())).sqrt()
    return inputs[:samples], targets[:samples], inputs[samples:], targets[samples:]


def _draw_normal(generator: torch.Generator, *shape: int) -> Tensor:
    return torch.randn(shape, generator=generator, dtype=torch.float64)
