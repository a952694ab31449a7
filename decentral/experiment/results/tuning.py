"""Documents of the trials by which the settings of methods were chosen."""

from typing import Literal

from pydantic import Field

from decentral.experiment.results.document import Document

HOPELESS = "ended early, far behind the best trial"
"""The `failure` of such a trial."""


class Candidate(Document):
    """Trials of one method with the same settings; numbers are medians over the seeds."""

    lr: float
    is_factor: bool = False
    """Whether `lr` multiplies the rate that a script has."""
    options: dict[str, int | float | str] = Field(default={})
    """Those of the method that a search has moved or could move."""
    accuracy: float | None
    """Accuracy of the averaged model on the validation samples after the last round; null if a run ended early."""
    loss: float | None
    """Loss on the same samples; null if not finite."""
    failure: str | None
    """Why the first run that ended early did so, such as a divergence."""
    rounds_to_target: float | None = None
    """Rounds until the comparison's `target_model` has the target on the validation samples; null for never."""
    seconds_to_target: float | None = None
    """The same in seconds, which decide unless they are null: in the grid of an experiment."""
    score: float | None = None
    """Main score after the last round, by which rates are compared where the rounds do not decide; higher is better."""


class TuningResult(Document):
    """Choice of a method's settings."""

    lr: float
    """Chosen learning rate; the lowest of the grid if no trial finished."""
    is_factor: bool = False
    options: dict[str, int | float | str] = Field(default={})
    """Chosen options of the method; none of a grid."""
    edge: Literal["lowest", "highest"] | None
    """Set if the rate is the lowest or highest that was tried, beyond which a better one may lie."""
    candidates: list[Candidate]
    """Trials, in the order in which they were made."""


class TuningSetup(Document):
    """Settings of the trials by which all methods' settings were chosen."""

    seed: int
    """The first of the seeds."""
    seeds: list[int] = Field(default=[])
    """Seeds of the trials; empty in older documents, which have one."""
    target: float | None = None
    """Target of the trials; null without one, and in older documents."""
    rounds: int
    trials: int | None = None
    """The most trials of a method's search; null for a grid."""
    training_samples: int
    validation_samples: int
    """Samples set aside from the training samples; the test set is not used."""
