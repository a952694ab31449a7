"""Objectives and local optimizers that record their computing times on a timeline; their results are the same."""

from dataclasses import replace
from time import perf_counter_ns
from typing import Any

import torch
from torch import Tensor

from decentral.experiment.training.objective import Objective
from decentral.interface.local_problem import LossFunction
from decentral.interface.optimizer import TorchOptimizerFactory
from decentral.interface.peer import Computation
from decentral.interface.sample_weights import SampleWeights
from decentral.runtime.drivers.driver import GradientFunction
from decentral.runtime.timeline import Timeline


class TimedLoss:
    """A loss that records when it was last computed: there the forward pass ends and the backward pass begins."""

    def __init__(self, loss: LossFunction) -> None:
        self._loss = loss
        self.sample_weights = SampleWeights.of(loss)
        self.computed_ns = 0

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        loss = self._loss(outputs, targets)
        self.computed_ns = perf_counter_ns()
        return loss


class TracedGradient:
    """Computes one node's gradients and records both passes; the forward pass includes drawing the minibatch."""

    def __init__(self, objective: Objective, timeline: Timeline, gradient: GradientFunction | None = None) -> None:
        self._loss = TimedLoss(objective.loss)
        self._timeline = timeline
        self._gradient = gradient or objective.gradient
        objective.loss = self._loss

    def __call__(self, at: Tensor, computation: Computation[Any] | None = None) -> Any:
        began = self._loss.computed_ns = perf_counter_ns()  # a computation may have another loss
        answer = self._gradient(at, computation)
        ended = perf_counter_ns()
        self._timeline.record("forward", began, self._loss.computed_ns)
        self._timeline.record("backward", self._loss.computed_ns, ended)
        return answer


def trace_optimizer(local: TorchOptimizerFactory, timeline: Timeline) -> TorchOptimizerFactory:
    """Return the same local optimizer with each of its steps recorded as a span."""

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
