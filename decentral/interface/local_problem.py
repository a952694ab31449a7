"""A node's own model and samples, as a `Computation` sees them."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from decentral.interface.sample_weights import split_batch

LossFunction = Callable[[Tensor, Tensor], Tensor]
"""Computes the mean loss `()` of some samples from outputs and targets."""


class LossAndGradient(NamedTuple):
    loss: Tensor  # () mean loss of the minibatch
    gradient: Tensor  # (d,) flat gradient


class ScaledGradient(NamedTuple):
    """The gradient of a step, which the training loop has divided by a number, as clipping does."""

    parts: Sequence[Tensor]  # the tensors that the optimizer will read
    divisor: Tensor  # ()


class Batch(NamedTuple):
    """Some samples, and the seed of what the model draws for them, as for dropout."""

    inputs: Tensor  # (b, ...)
    targets: Tensor  # (b, ...)
    seed: int


class UnlabeledSamples(NamedTuple):
    """The samples that all nodes share, and how to read a node's predictions for them."""

    inputs: Tensor  # (M, ...)
    read_logits: Callable[[Any, int], Tensor]  # from the model's outputs and their number b to (b, ..., classes)


class LocalProblem(Protocol):
    """One node's model and samples."""

    loss: LossFunction
    pass_size: int
    """Largest number of samples that the model takes at once; split more by `sample_weights.split_batch`."""

    def next_batch(self) -> Batch:
        """Draw the next minibatch."""

    def get_last_batch(self) -> Batch:
        """Return the last minibatch drawn in this step. Raise ConfigError if none has been drawn."""

    def load_samples(self) -> Batch:
        """Return all of the node's training samples; raises ConfigError if they are a stream."""

    def load_unlabeled(self) -> UnlabeledSamples:
        """Return the samples that all nodes share; raises ConfigError if the experiment has none."""

    def predict(self, at: Tensor, inputs: Tensor) -> Any:
        """Return the outputs of the model at `at: (d,)`, in evaluation mode and without gradients."""

    def differentiate(
        self, at: Tensor, batch: Batch, loss: LossFunction | None = None, *, is_extra: bool = False
    ) -> LossAndGradient:
        """Return the loss of some samples and its gradient at `at: (d,)`, valid until the step ends.

        Args:
            loss: loss function; by default the task's loss.
            is_extra: True to leave the model's running statistics unchanged, and to return the gradient in a separate
                tensor.
        """

    def module_at(self, at: Tensor) -> nn.Module:
        """Return the model with the parameters `at: (d,)`."""


def differentiate_in_parts(
    problem: LocalProblem, at: Tensor, batch: Batch, loss: LossFunction | None = None
) -> LossAndGradient:
    """Return what `problem.differentiate` does with `is_extra`, for any number of samples."""
    total = LossAndGradient(at.new_zeros(()), torch.zeros_like(at))
    parts = split_batch(loss or problem.loss, batch.inputs, batch.targets, problem.pass_size)
    for index, (inputs, targets, share) in enumerate(parts):
        part = problem.differentiate(at, Batch(inputs, targets, batch.seed + index), loss, is_extra=True)
        for summed, term in zip(total, part, strict=True):
            summed.add_(term, alpha=share)
    return total


@contextmanager
def use_evaluation_mode(module: nn.Module) -> Iterator[None]:
    """Put a module into evaluation mode; afterwards each part has its own mode again, such as a frozen BatchNorm."""
    modes = [(part, part.training) for part in module.modules()]
    module.eval()
    try:
        yield
    finally:
        module.train(modes[0][1])  # an overridden `train` may have to undo something, such as merged weights
        for part, was_training in modes:
            part.training = was_training


def copy_for_evaluation(module: nn.Module) -> nn.Module:
    """Return a copy of a module in evaluation mode."""
    module = deepcopy(module)
    module.eval()  # which returns None if an overridden `train` does
    return module
