"""Simulated Byzantine nodes, to test aggregation rules with.

A Byzantine node b runs the method as all nodes do, and is not attacked itself. Its true vector x_b goes over the link,
and the honest receiver i puts the lie in its place before it aggregates. So Byzantine nodes know all that i has in this
gossip step, act together, and tell each node another lie, without a further message and with the same bits on every
driver.

With H the honest ones among i and its neighbors, mu and sigma the mean and standard deviation of their vectors in each
coordinate (divided by |H|), and s the strength, node i gets:

    sign-flip    -s x_b
    label-flip   x_b, which b trains with the label C - 1 - y in place of y
    alie         mu - s sigma
    foe          mu - s mu
    mimic        x_j of the lowest j in H
    dissensus    x_i - s sum_(j in H) w_ij (x_j - x_i) / sum_b w_ib
    noise        x_b + s N(0, I)
    nan          NaN

The attacks act on models, as in the code of Farhadkhani et al. 2023 and of He, Karimireddy and Jaggi 2022. ALIE (Baruch
et al. 2019) and FOE (Xie et al. 2019) first acted on gradients; they are checked against ByzFL, not these papers.
"""

from abc import abstractmethod
from dataclasses import dataclass
from typing import Annotated, Any, Literal, cast

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.robust.aggregation import Neighborhood, Rule
from decentral.config.section import ByName, NameShorthand, Section
from decentral.interface.local_problem import Batch, LocalProblem
from decentral.interface.peer import Computation, Gradient, LossAndGradient


class Attack(Section):
    """Some nodes, and the lies that they tell."""

    name: str
    nodes: list[Annotated[int, Field(ge=0)]] = Field(min_length=1)
    """Byzantine nodes. They are excluded from evaluations and from the averaged model."""

    def corrupt(self, around: Neighborhood, rule: Rule) -> Neighborhood:
        """Return what a node has once its neighbors have lied."""
        byzantine_nodes = [j for j in self.nodes if j in around.vectors]
        if not byzantine_nodes or around.node in byzantine_nodes:
            return around
        return _tell(around, self._build_lies(around, byzantine_nodes, rule))

    @abstractmethod
    def _build_lies(self, around: Neighborhood, byzantine_nodes: list[int], rule: Rule, /) -> dict[int, Tensor]:
        """Return the vectors `(d,)` that replace those of the Byzantine nodes."""


class SignFlip(Attack):
    """Byzantine nodes send the negative of their models."""

    name: Literal["sign-flip"]
    strength: float = Field(1.0, gt=0)
    """Factor on the negated model."""

    def _build_lies(self, around: Neighborhood, byzantine_nodes: list[int], _: Rule) -> dict[int, Tensor]:
        return {b: -self.strength * around.vectors[b] for b in byzantine_nodes}


class LabelFlip(Attack):
    """Byzantine nodes train on reversed labels (with ten classes, 0 becomes 9), and send these models."""

    name: Literal["label-flip"]

    def _build_lies(self, *_: object) -> dict[int, Tensor]:
        return {}


class _ShiftOfMean(Attack):
    strength: float
    tries: int = Field(1, ge=1, le=64)
    """Number of attack strengths that Byzantine nodes try against the rule in each step, each half the previous one.
    They use the strength that moves the receiver farthest from the honest mean."""

    def _build_lies(self, around: Neighborhood, byzantine_nodes: list[int], rule: Rule) -> dict[int, Tensor]:
        honest = torch.stack([x for j, x in sorted(around.vectors.items()) if j not in byzantine_nodes])
        mean = honest.mean(0)
        direction = self._find_direction(honest, mean)
        tried = (
            dict.fromkeys(byzantine_nodes, mean.sub(direction, alpha=self.strength / 2**k)) for k in range(self.tries)
        )
        if self.tries == 1:
            return next(tried)
        return max(tried, key=lambda lies: float(torch.dist(rule.aggregate(_tell(around, lies)), mean)))

    @abstractmethod
    def _find_direction(self, honest: Tensor, mean: Tensor, /) -> Tensor:
        """Return what a lie of strength 1 subtracts from the mean `(d,)` of `honest: (m, d)`."""


class ALittleIsEnough(_ShiftOfMean):
    """A little is enough (ALIE): Byzantine nodes send the mean of the honest models, minus z standard deviations."""

    name: Literal["alie"]
    strength: float = Field(1.5, gt=0)
    """z: number of standard deviations."""

    def _find_direction(self, honest: Tensor, mean: Tensor) -> Tensor:
        return (honest - mean).square_().mean(0).sqrt_()


class FallOfEmpires(_ShiftOfMean):
    """Fall of empires (FOE), or inner product manipulation (IPM): attackers send a multiple of the honest mean."""

    name: Literal["foe"]
    strength: float = Field(1.1, gt=0)
    """Attackers send 1 - strength times the honest mean. IPM's epsilon is strength - 1."""

    def _find_direction(self, _: Tensor, mean: Tensor) -> Tensor:
        return mean


class Mimic(Attack):
    """Attackers copy the model of the lowest-numbered honest node that the receiver sees, to overweight its data."""

    name: Literal["mimic"]

    def _build_lies(self, around: Neighborhood, byzantine_nodes: list[int], _: Rule) -> dict[int, Tensor]:
        return dict.fromkeys(byzantine_nodes, around.vectors[min(around.vectors.keys() - byzantine_nodes)])


class Dissensus(Attack):
    """Byzantine nodes pull each node away from its honest neighbors."""

    name: Literal["dissensus"]
    strength: float = Field(1.5, gt=0)
    """epsilon: 1 cancels the pull of honest neighbors in a weighted mean, and more drives nodes apart."""

    def _build_lies(self, around: Neighborhood, byzantine_nodes: list[int], _: Rule) -> dict[int, Tensor]:
        own, honest = around.vectors[around.node], sorted(around.vectors.keys() - byzantine_nodes)
        differences = torch.stack([around.vectors[j] for j in honest]).sub_(own)
        pull = own.new_tensor([around.weights[j] for j in honest]) @ differences
        weight = sum(around.weights[b] for b in byzantine_nodes)
        return dict.fromkeys(byzantine_nodes, own.sub(pull, alpha=self.strength / weight) if weight else own)


class NoisyModels(Attack):
    """Byzantine nodes add normal noise to their models, drawn independently for each receiver."""

    name: Literal["noise"]
    strength: float = Field(1.0, gt=0)
    """Standard deviation of the noise on each parameter."""

    def _build_lies(self, around: Neighborhood, byzantine_nodes: list[int], _: Rule) -> dict[int, Tensor]:
        own = around.vectors[around.node]
        noise = around.build_generator("noise").normal(0, self.strength, (len(byzantine_nodes), *own.shape))
        return {
            b: around.vectors[b] + row for b, row in zip(byzantine_nodes, torch.from_numpy(noise).to(own), strict=True)
        }


class NotANumber(Attack):
    """Byzantine nodes send NaN for every parameter."""

    name: Literal["nan"]

    def _build_lies(self, around: Neighborhood, byzantine_nodes: list[int], _: Rule) -> dict[int, Tensor]:
        return dict.fromkeys(byzantine_nodes, torch.full_like(around.vectors[around.node], torch.nan))


def _tell(around: Neighborhood, lies: dict[int, Tensor]) -> Neighborhood:
    return around._replace(vectors={**around.vectors, **lies})


@dataclass(frozen=True, slots=True, eq=False)
class FlippedGradient(Computation[LossAndGradient]):
    """Compute a gradient of any kind with the labels in reverse order."""

    kind: type[Computation[LossAndGradient]]
    classes: int

    def compute(self, problem: LocalProblem) -> LossAndGradient:
        flipped = cast(LocalProblem, _FlippedProblem(problem, self.classes))
        if self.kind is Gradient:
            return flipped.differentiate(self.at, flipped.next_batch())
        return self.kind(self.at).compute(flipped)


@dataclass(frozen=True)
class _FlippedProblem:
    problem: LocalProblem
    classes: int

    def next_batch(self) -> Batch:
        return self._flip(self.problem.next_batch())

    def get_last_batch(self) -> Batch:
        return self._flip(self.problem.get_last_batch())

    def load_samples(self) -> Batch:
        return self._flip(self.problem.load_samples())

    def _flip(self, batch: Batch) -> Batch:
        labels = batch.targets  # a loss ignores negative ones
        return batch._replace(targets=torch.where(labels < 0, labels, self.classes - 1 - labels))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.problem, name)


AttackSection = Annotated[
    SignFlip | LabelFlip | ALittleIsEnough | FallOfEmpires | Mimic | Dissensus | NoisyModels | NotANumber,
    ByName,
    NameShorthand,
]
