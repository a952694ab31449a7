"""What methods of distillation have in common: their work on the M unlabeled samples that all nodes share."""

import warnings
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Self

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.distillation.separate_models_method import SeparateModelsMethod
from decentral.config.options import Internal
from decentral.errors import ConfigError, Notice
from decentral.interface.algorithm import RunData
from decentral.interface.local_problem import Batch, LocalProblem, differentiate_in_parts
from decentral.interface.peer import Computation, LossAndGradient
from decentral.interface.sample_weights import split_evenly
from decentral.seeding import build_turn_generator


@dataclass(frozen=True, kw_only=True)
class DistillationMethod(SeparateModelsMethod):
    """A method whose nodes learn from each other's predictions for the experiment's `unlabeled` samples."""

    needs_samples: ClassVar[bool] = True

    every: Annotated[int, Field(ge=1)] = 50
    """tau: rounds between exchanges of predictions."""
    batch_size: Annotated[int, Field(ge=1)] = 128
    """Number of unlabeled samples per gradient. If there are fewer, all are used."""
    shape: Internal[tuple[int, ...]] = ()  # (M, ..., classes), of a node's predictions
    groups: Internal[tuple[tuple[int, ...], ...]] = ()  # for each model, the nodes that have it

    @property
    def first_teaching_round(self) -> int:
        """The first round, counted from 1, in which the predictions of others change a model."""
        return self.every

    def for_data(self, data: RunData, name: str) -> Self:
        if data.prediction_shape is None:
            raise ConfigError(
                f"found no unlabeled samples, for which the nodes of {name} exchange predictions; set training "
                "samples aside, such as unlabeled: 500"
            )
        if (first := self.first_teaching_round) > data.rounds:
            text = f"{name} learns from other nodes from round {first} on, but the run has only {data.rounds}"
            warnings.warn(text, Notice, stacklevel=2)
        return replace(self, shape=data.prediction_shape, groups=data.model_groups)


@dataclass(frozen=True, slots=True, eq=False)
class Predict(Computation[Tensor]):
    """Compute the logits `(M, ..., classes)` of all unlabeled samples, in evaluation mode."""

    shape: tuple[int, ...]

    def compute(self, problem: LocalProblem) -> Tensor:
        inputs, read_logits = problem.load_unlabeled()
        parts = split_evenly(inputs, problem.pass_size)
        return torch.cat([read_logits(problem.predict(self.at, part), len(part)) for part in parts]).to(self.at.dtype)

    def imitate(self, gradient: LossAndGradient) -> Tensor:  # noqa: ARG002
        return self.at.new_zeros(self.shape)


@dataclass(frozen=True, slots=True, eq=False)
class DistillationGradient(Computation[LossAndGradient]):
    """Compute `compute_divergence` and its gradient on a minibatch of unlabeled samples.

    The minibatch and its dropout depend on seed and turn alone, so all nodes draw the same.
    """

    targets: Tensor  # (M, ..., classes) probabilities
    batch_size: int
    seed: int
    turn: int
    temperature: float = 1.0

    def compute(self, problem: LocalProblem) -> LossAndGradient:
        inputs, read_logits = problem.load_unlabeled()
        random = build_turn_generator(self.seed, self.turn, "unlabeled batch")
        drawn = random.choice(len(inputs), min(self.batch_size, len(inputs)), replace=False)
        chosen = torch.from_numpy(drawn).to(inputs.device)

        def compute_loss(outputs: Tensor, targets: Tensor) -> Tensor:
            return compute_divergence(targets, read_logits(outputs, len(targets)).to(targets.dtype) / self.temperature)

        batch = Batch(inputs[chosen], self.targets[chosen], int(random.integers(2**62)))
        return differentiate_in_parts(problem, self.at, batch, compute_loss)


def compute_divergence(targets: Tensor, logits: Tensor) -> Tensor:
    """Return the mean `()` of `KL(targets || softmax(logits))`; both are `(..., classes)`."""
    return (torch.xlogy(targets, targets) - targets * logits.log_softmax(-1)).sum(-1).mean()
