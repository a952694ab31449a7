"""The section `order:`: the order in which a node visits its samples."""

from typing import Annotated, Literal

from pydantic import Field

from decentral.config.section import ByName, NameShorthand, Section

Pacing = Literal["linear", "quadratic", "root", "step", "exponential", "logarithmic"]


class DefaultOrder(Section):
    """The default: a new permutation in each epoch. An incomplete last minibatch is dropped."""

    name: Literal["default"]


class WithReplacement(Section):
    """Every sample of a minibatch is drawn independently from all samples of the node."""

    name: Literal["with-replacement"]


class RandomReshuffling(Section):
    """A new permutation in each epoch; a minibatch continues into the next epoch, so that no sample is skipped."""

    name: Literal["random-reshuffling"]


class SingleShuffle(Section):
    """Like random-reshuffling, but with the same permutation in all epochs."""

    name: Literal["single-shuffle"]


class PacedOrder(Section):
    """Samples are admitted gradually, in order of difficulty; random reshuffling follows."""

    batches: int = Field(100, ge=1)
    """Number of minibatches after which all samples of a node are admitted."""
    start: float = Field(0.2, gt=0, le=1)
    """Fraction of the samples that is admitted at first."""
    pacing: Pacing = "linear"
    """How the admitted fraction grows."""
    teacher_steps: int = Field(50, ge=0)
    """Adam steps that train a copy of the initial model on the node's samples before the run. A sample's difficulty is
    its loss under that copy. 0 suits a pretrained model."""
    teacher_lr: float = Field(0.003, gt=0)
    """Learning rate of the `teacher_steps`."""


class EasyFirst(PacedOrder):
    """Minibatches are drawn from a growing fraction of the easiest samples; random reshuffling follows."""

    name: Literal["curriculum"]


class HardFirst(PacedOrder):
    """Like curriculum, but the hardest samples come first."""

    name: Literal["anti-curriculum"]


DataOrder = Annotated[
    DefaultOrder | WithReplacement | RandomReshuffling | SingleShuffle | EasyFirst | HardFirst, ByName, NameShorthand
]
