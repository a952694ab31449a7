"""Documents of the trials by which learning rates were chosen."""

from typing import Literal

from pydantic import Field

from decentral.experiment.results.document import Document


class Candidate(Document):
    """Trials of one learning rate of the grid, for one method; numbers are medians over the seeds."""

    lr: float
    accuracy: float | None
    """Accuracy of the averaged model on the validation samples after the last round; null if a run ended early."""
    loss: float | None
    """Loss on the same samples; null if not finite."""
    failure: str | None
    """Why the first run that ended early did so, such as a divergence."""
    rounds_to_target: float | None = None
    """Rounds until every node's own model has the target on the validation samples; null if it was not reached."""
    score: float | None = None
    """Main score after the last round, by which rates are compared where the rounds do not decide; higher is better."""


class TuningResult(Document):
    """Choice of a method's learning rate."""

    lr: float
    """Chosen learning rate; the lowest of the grid if no trial finished."""
    edge: Literal["lowest", "highest"] | None
    """Set if the rate is an end of the grid, beyond which a better one may lie."""
    candidates: list[Candidate]
    """Trials, from the lowest rate to the highest."""


class TuningSetup(Document):
    """Settings of the trials by which all methods' learning rates were chosen."""

    seed: int
    """The first of the seeds."""
    seeds: list[int] = Field(default=[])
    """Seeds of the trials; empty in older documents, which have one."""
    target: float | None = None
    """Target of the trials; null without one, and in older documents."""
    rounds: int
    training_samples: int
    validation_samples: int
    """Samples set aside from the training samples; the test set is not used."""
