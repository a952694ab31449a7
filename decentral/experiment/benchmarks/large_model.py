"""The model and the timed loop of `bench large`. The model sleeps instead of computing, as if a GPU did the work.

The gradients never change, and the gradients of odd ranks are opposite to those of even ranks. So the mean of all
models stays 0, and a model's distance from 0 counts the steps that it has not averaged yet. This count is its lag.
"""

from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic, process_time, sleep, thread_time
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import SGD, Optimizer

LAYERS = 32
WIDTH = 1024
LEARNING_RATE = 1e-3
_COPIED_NUMBERS = 1 << 26  # far more than any cache holds


class LayerSleep(torch.autograd.Function):
    """Sleeps for a layer's time, a third of it forward. The weight's hooks run, but its `grad` does not change."""

    @staticmethod
    def forward(context: Any, signal: Tensor, weight: Tensor | None, seconds: float) -> Tensor:  # noqa: ARG004
        context.seconds = seconds
        sleep(seconds / 3)
        return signal.clone()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        sleep(context.seconds * 2 / 3)
        return gradients[0], None, None


class SleepingModel(nn.Module):
    """A model of `LAYERS` equal matrices, which start at zero and have constant gradients.

    Args:
        parameters: approximate number of parameters in total.
        step_s: seconds for which a forward and a backward pass sleep together.
        rank: decides the gradient; ranks 2k and 2k + 1 get opposite gradients.

    Attributes:
        optimizer_s: processor time that the steps of the model's optimizer have taken so far.
    """

    def __init__(self, parameters: int, step_s: float, rank: int) -> None:
        super().__init__()
        shape = WIDTH, max(parameters // LAYERS // WIDTH, 1)
        self.optimizer_s = 0.0
        self._layer_s = step_s / LAYERS
        sign = -1 if rank % 2 else 1
        self._direction = torch.randn(shape, generator=torch.Generator().manual_seed(rank // 2), device="cpu") * sign
        self.layers = nn.ModuleList(nn.ParameterList([torch.zeros(shape, device="cpu")]) for _ in range(LAYERS))
        for weight in self.parameters():
            weight.grad = self._direction.clone()

    def forward(self, signal: Tensor) -> Tensor:
        for weight in self.parameters():
            signal = LayerSleep.apply(signal, weight, self._layer_s)  # type: ignore[no-untyped-call]
        return signal

    def build_optimizer(self) -> Optimizer:
        """Return a plain SGD optimizer that adds the processor time of its steps to `optimizer_s`."""

        def count(sign: int, *_: object) -> None:
            self.optimizer_s += sign * thread_time()

        optimizer = SGD(self.parameters(), LEARNING_RATE)
        optimizer.register_step_pre_hook(partial(count, -1))
        optimizer.register_step_post_hook(partial(count, 1))
        return optimizer

    def measure_lag(self) -> float:
        """Return the model's distance from 0 in SGD steps, estimated from every 256th row of each matrix."""
        direction = self._direction[::256]
        projections = [float((weight.detach()[::256] * direction).sum()) for weight in self.parameters()]
        return float(np.mean(projections)) / float(direction.square().sum()) / -LEARNING_RATE


class Reading(NamedTuple):
    """A rank's counters after a step. Processor times leave out the optimizer's, which varies with the machine."""

    step: float  # the number of the job's step
    wall_s: float
    processor_s: float
    own_thread_s: float  # processor time of the training thread alone
    bytes_sent: float
    passes: float  # how often streams have averaged the whole model


class StepCost(NamedTuple):
    """The mean increase of each counter per step of the job, and the mean lag."""

    mean: Reading
    lag: float


def time_steps(
    model: SleepingModel,
    forward: Callable[[Tensor], Tensor],
    optimizer: Optimizer,
    steps: Iterable[int],
    read_traffic: Callable[[], tuple[float, float]] = lambda: (0.0, 0.0),
) -> StepCost:
    """Run a training loop over `steps`, and return the cost per step in its second half.

    Args:
        forward: the model, or what wraps it.
        read_traffic: returns the bytes that the rank has sent, and its passes over the model.
    """
    readings = []
    lags = []
    for step in steps:
        forward(torch.zeros((), device="cpu")).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        lags.append(model.measure_lag())
        processor_s = process_time() - model.optimizer_s
        own_thread_s = thread_time() - model.optimizer_s
        readings.append(Reading(step, monotonic(), processor_s, own_thread_s, *read_traffic()))
    middle = (len(readings) - 1) // 2
    gains = np.subtract(readings[-1], readings[middle])
    measured_steps = max(gains[0], 1)
    mean = Reading(*(gains / measured_steps).tolist())
    return StepCost(mean, float(np.mean(lags[middle:])))


def time_copy_s(parameters: int) -> float:
    """Return the processor seconds per float32 to copy a model's parameters, or at most `_COPIED_NUMBERS` of them."""
    size = min(parameters, _COPIED_NUMBERS)
    source, target = np.ones((2, size), np.float32)
    times_s = []
    for _ in range(5):
        began_s = thread_time()
        np.copyto(target, source)
        times_s.append(thread_time() - began_s)
    return float(np.median(times_s)) / size
