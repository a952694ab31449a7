"""Record on a timeline how long a node's forward passes, backward passes and optimizer steps take.

`run.py` wraps a node's gradient function and local optimizer in these when a run is traced. No result changes.
The times are the host's: nothing here waits for a GPU to finish its work.
"""

from dataclasses import replace
from time import perf_counter_ns
from typing import Any

import torch
from torch import Tensor

from decentral.experiment.tasks.objective import Objective
from decentral.interface.local_problem import LossFunction
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Computation
from decentral.interface.sample_weights import SampleWeights
from decentral.runtime.drivers.driver import GradientFunction
from decentral.runtime.timeline import Timeline


class TimedLoss:
    """A loss that records when it was last computed, which is when the forward pass ends and the backward begins."""

    def __init__(self, loss: LossFunction) -> None:
        self._loss = loss
        self.sample_weights = SampleWeights.of(loss)
        self.computed_ns = 0

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        loss = self._loss(outputs, targets)
        self.computed_ns = perf_counter_ns()
        return loss


class TracedGradient:
    """Computes one node's gradients, and records the forward and the backward pass on a timeline.

    The forward pass includes drawing the minibatch. The constructor replaces `objective.loss` by a `TimedLoss`.
    If a computation calls the loss several times, all up to the last call counts as forward. If it never does, all
    counts as backward.
    """

    def __init__(self, objective: Objective, timeline: Timeline, gradient: GradientFunction) -> None:
        self._loss = TimedLoss(objective.loss)
        self._timeline = timeline
        self._gradient = gradient
        objective.loss = self._loss

    def __call__(self, at: Tensor, computation: Computation[Any] | None = None) -> Any:
        began = perf_counter_ns()
        self._loss.computed_ns = began  # in case the computation uses another loss, which records no time
        answer = self._gradient(at, computation)
        ended = perf_counter_ns()
        self._timeline.record("forward", began, self._loss.computed_ns)
        self._timeline.record("backward", self._loss.computed_ns, ended)
        return answer


def trace_optimizer(local: TorchOptimizerFactory, timeline: Timeline) -> TorchOptimizerFactory:
    """Return a factory like `local` whose optimizers record each of their steps on the timeline."""

    def construct(*parameters: Any, **options: Any) -> torch.optim.Optimizer:
        optimizer = local.constructor(*parameters, **options)
        _trace_steps(optimizer, timeline)
        return optimizer

    return replace(local, constructor=construct)


def _trace_steps(optimizer: torch.optim.Optimizer, timeline: Timeline) -> None:
    began = 0

    def before(*_: Any) -> None:
        nonlocal began
        began = perf_counter_ns()

    optimizer.register_step_pre_hook(before)
    optimizer.register_step_post_hook(lambda *_: timeline.record("local step", began, perf_counter_ns()))
