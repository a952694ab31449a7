"""The model of `bench cluster`. Its layers sleep, as if a GPU computed them, and get gradients one after the other."""

from collections.abc import Iterable
from math import sqrt
from random import Random

import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

from decentral.experiment.benchmarks.large_model import LayerSleep

LAYERS = 12


class SleepingLayers(nn.Module):
    """A residual network of `LAYERS` square matrices, which draws its own input and returns its loss.

    Args:
        parameters: approximate number of parameters in total.
        step_s: mean seconds for which a forward and a backward pass sleep together.
        jitter: standard deviation of the logarithm of those seconds.
        seed: of inputs and sleeps. The initial weights are always the same.

    Attributes:
        layer_mb: size of one layer in MiB.
    """

    def __init__(self, parameters: int, step_s: float, jitter: float, seed: int) -> None:
        super().__init__()
        self._width = compute_width(parameters)
        self._step_s = step_s
        self._jitter = jitter
        self._sleeps = Random(seed)
        self._inputs = torch.Generator().manual_seed(seed)
        matrix = torch.randn(self._width, self._width, generator=torch.Generator().manual_seed(0), device="cpu")
        self.layers = nn.ModuleList(nn.ParameterList([matrix / sqrt(self._width)]) for _ in range(LAYERS))
        self.layer_mb = matrix.nbytes / 2**20

    def forward(self, device: torch.device) -> Tensor:
        step_s = self._step_s * self._sleeps.lognormvariate(-(self._jitter**2) / 2, self._jitter)
        signal = torch.randn(1, self._width, generator=self._inputs, device="cpu").to(device)
        for weight in self.parameters():
            change = LayerSleep.apply(signal @ weight, None, step_s / LAYERS)  # type: ignore[no-untyped-call]
            signal = signal + change / LAYERS
        return signal.square().mean()


def compute_width(parameters: int) -> int:
    """Return the width of the layers of a model with about this number of parameters."""
    return round(sqrt(parameters / LAYERS))


def build_sgd(parameters: Iterable[Tensor]) -> Optimizer:
    """Return the optimizer of all rows."""
    return SGD(parameters, lr=0.01, momentum=0.9)
