"""One rank's part in an experiment's node of several ranks: a slice of each minibatch, and a share of the model."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.experiment.training.objective import Objective
from decentral.interface.effects import Computation, LossAndGradient, RepeatedGradient
from decentral.interface.local_problem import Batch, LocalProblem
from decentral.interface.optimizer import FlatOptimizer, TorchOptimizerFactory
from decentral.interface.peer import Layout
from decentral.runtime.multirank.share import Share
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.seeding import derive_seed


@dataclass(frozen=True, slots=True, eq=False)
class _GradientOverRanks(Computation[LossAndGradient]):
    """The loss and gradient of the node's minibatch, of which each rank computes a slice."""

    ranks: NodeRanks
    is_repeated: bool

    def compute(self, problem: LocalProblem) -> LossAndGradient:
        ranks = self.ranks
        inputs, targets, seed = problem.get_last_batch() if self.is_repeated else problem.next_batch()
        weight = 1 / ranks.size
        if (samples := len(targets)) >= ranks.size:  # otherwise each takes all
            inputs, targets = (each.tensor_split(ranks.size)[ranks.index] for each in (inputs, targets))
            weight = len(targets) / samples
        own = Batch(inputs, targets, derive_seed(seed, ranks.index, "forward of a rank"))
        loss, gradient = problem.differentiate(self.at, own, is_extra=self.is_repeated)
        ranks.sum_(total_loss := loss.reshape(1) * weight)
        ranks.sum_(gradient.mul_(weight))
        return LossAndGradient(total_loss[0], gradient)


class RankShare:
    """The gradients and the local optimizer of a method that has only this rank's share of the model.

    Each rank has the whole model and its optimizer, and all take the same steps. All call the same methods together.

    Args:
        start: `(d,)`, the initial model.

    Attributes:
        whole: the optimizer of this rank's copy of the model, which it has as `x`.
    """

    def __init__(self, objective: Objective, local: TorchOptimizerFactory, start: Tensor, ranks: NodeRanks) -> None:
        self.share = Share(ranks, objective.layout)
        self.whole = local.bind(start.clone(), objective.layout)
        self._objective = objective
        self._local = local
        self._own: FlatOptimizer = self.whole  # the same with the method's vector, once that is known
        self._answer: tuple[Tensor, int, Tensor] | None = None  # the latest gradient: share, its version, and all

    def gather(self, own: Tensor) -> Tensor:
        """Return this rank's copy of the model `(d,)`, with the share `(n,)` that each rank gives."""
        self.share.write_(self.whole.x, own)
        self.share.gather_(self.whole.x)
        return self.whole.x

    def gradient(self, at: Tensor, computation: Computation[Any] | None = None) -> LossAndGradient:
        """Return the node's loss `()`, and this rank's share `(n,)` of its gradient."""
        if computation is not None and not isinstance(computation, RepeatedGradient):
            kind = type(computation).__name__
            raise ConfigError(f"found {kind} in the method; ranks of a node compute only gradients of minibatches")
        whole = self.gather(at)
        request = _GradientOverRanks(whole, self.share.ranks, is_repeated=computation is not None)
        loss, gradient = self._objective.gradient(whole, request)
        own = gradient[self.share.part].clone()
        self._answer = own, own._version, gradient
        return LossAndGradient(loss, own)

    @property
    def example(self) -> torch.optim.Optimizer:
        return self._local.example

    def describe_beyond_sgd(self) -> str:
        return self._local.describe_beyond_sgd()

    def bind(self, x: Tensor, layout: Layout) -> "RankShare":
        self._own = replace(self.whole, x=x, layout=layout)
        return self

    @property
    def lr(self) -> float:
        return self.whole.lr

    @property
    def settings(self) -> Mapping[str, Any]:
        return self.whole.settings

    @property
    def groups(self) -> list[dict[str, Any]]:
        return self.whole.groups

    def begin_round(self, round: int) -> None:
        self.whole.begin_round(round)

    def decay_(self, gradient: Tensor) -> Tensor:
        return self._own.decay_(gradient)

    def step(self, gradient: Tensor, *, alike: bool = False) -> None:
        """Step the whole model; the ranks gather `gradient: (n,)` unless it is the unchanged one of their minibatch."""
        answer = self._answer
        self._answer = None
        self.gather(self._own.x)
        is_unchanged = answer is not None and gradient is answer[0] and gradient._version == answer[1]
        self.whole.step(answer[2] if answer and is_unchanged else self.share.assemble(gradient), alike=alike)
        self.share.read(self.whole.x, self._own.x)
