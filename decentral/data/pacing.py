"""Parts of curricula: the difficulty of samples, their order, and how many of them are admitted at a time."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn

from decentral.config.order import Pacing as Pacing
from decentral.config.user_code import describe_error
from decentral.errors import ConfigError
from decentral.interface.local_problem import Batch, LocalProblem, LossFunction, use_evaluation_mode
from decentral.interface.peer import Computation, LossAndGradient
from decentral.interface.sample_weights import MAX_PASS_SIZE, SampleWeights, scale_samples

Order = Literal["easy-first", "hard-first", "random", "all"]

PACINGS: dict[Pacing, Callable[[float], float]] = {
    "linear": lambda u: u,
    "quadratic": lambda u: u * u,
    "root": math.sqrt,
    "step": math.floor,
    "exponential": lambda u: math.expm1(10 * u) / math.expm1(10),
    "logarithmic": lambda u: 1 + 0.1 * math.log(u + math.exp(-10)),
}
"""Functions p that rise from 0 to 1 as the progress u does."""


def count_admitted(items: int, pacing: Pacing, start: float, progress: float) -> int:
    """Return N (b + (1 - b) p(u)) for N items, start b and progress u: rounded down, from 1 to N."""
    share = start + (1 - start) * PACINGS[pacing](min(progress, 1))
    return min(items, max(1, int(items * share + 1e-9)))


def rank(losses: Tensor, order: Order, random: np.random.Generator) -> list[int]:
    """Return the indices of `losses: (N,)` in the order of their admission; at random in a dry run."""
    if order == "random" or losses.is_meta:
        return [int(index) for index in random.permutation(len(losses))]
    return losses.cpu().argsort(descending=order == "hard-first", stable=True).tolist()


def compute_sample_losses(
    module: nn.Module, loss: LossFunction, inputs: Tensor, targets: Tensor, size: int = MAX_PASS_SIZE
) -> Tensor:
    """Compute the loss of each sample times its weight, `(N,)`, in evaluation mode and `size` samples at a time."""
    losses = []
    try:
        with use_evaluation_mode(module), torch.no_grad():
            for first in range(0, len(inputs), size):
                some = inputs[first : first + size]
                outputs = module(some)
                has_rows = isinstance(outputs, Tensor) and outputs.shape[:1] == some.shape[:1]
                for index in range(len(some)):
                    output = outputs[index, None] if has_rows else module(some[index, None])
                    losses.append(loss(output, targets[first + index, None]))
    except Exception as error:
        raise ConfigError(f"the model failed in scoring single samples: {describe_error(error)}") from error
    return scale_samples(torch.stack(losses), SampleWeights.of(loss)(targets))


@dataclass(frozen=True, slots=True, eq=False)
class SampleLosses(Computation[Tensor]):
    """Compute the loss of each of the node's samples, `(N,)`, in evaluation mode; their mean is the node's loss."""

    def compute(self, problem: LocalProblem) -> Tensor:
        inputs, targets, _ = problem.load_samples()
        losses = compute_sample_losses(problem.module_at(self.at), problem.loss, inputs, targets, problem.pass_size)
        mean_weight = SampleWeights.of(problem.loss)(targets).mean()
        return (losses / mean_weight.where(mean_weight > 0, 1.0)).to(self.at.dtype)

    def imitate(self, gradient: LossAndGradient) -> Tensor:
        return gradient.loss.reshape(1).to(self.at.dtype)


@dataclass(frozen=True, slots=True, eq=False)
class AdmittedGradient(Computation[LossAndGradient]):
    """Compute loss and gradient of a minibatch drawn from the first samples of an order, or of all of these."""

    order: Tensor  # (N,) indices of the node's samples
    admitted: int

    def compute(self, problem: LocalProblem) -> LossAndGradient:
        usual, samples = problem.next_batch(), problem.load_samples()  # the first gives size and seed
        count = self.admitted
        if count == 1 and any(True for _ in problem.module_at(self.at).buffers()):
            count = min(2, len(self.order))  # one sample has no batch statistics
        drawn = np.random.default_rng(usual.seed).choice(count, min(count, len(usual.inputs)), replace=False)
        chosen = self.order[torch.from_numpy(drawn).to(self.order.device)]
        return problem.differentiate(self.at, Batch(samples.inputs[chosen], samples.targets[chosen], usual.seed))
