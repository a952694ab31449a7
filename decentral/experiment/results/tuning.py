"""The records of tuning: the trials that were made, and the settings that were chosen for each method."""

from typing import Literal

from pydantic import Field

from decentral.experiment.results.document import Document

HOPELESS = "ended early, far behind the best trial"
"""The `failure` of a trial that was stopped because it was far behind the best one."""


class Candidate(Document):
    """Trials of one method with the same settings; numbers are medians over the seeds."""

    lr: float
    is_factor: bool = False
    """Whether `lr` is a factor of a script's own learning rate, and not a rate itself."""
    options: dict[str, int | float | str] = Field(default={})
    """Values of the method's options that a search can change."""
    accuracy: float | None
    """Accuracy of the averaged model on the validation samples after the last round; null if a run ended early."""
    loss: float | None
    """Loss on the validation samples after the last round; null if not finite."""
    failure: str | None
    """Why a run ended early, such as a divergence; of several such runs, the first. Null if all finished."""
    rounds_to_target: float | None = None
    """Rounds until the comparison's `target_model` has the target on the validation samples; null for never."""
    seconds_to_target: float | None = None
    """Seconds until the target, which rank candidates in place of the rounds; null in the grid of an experiment."""
    score: float | None = None
    """Main score after the last round, which ranks candidates of equal cost; higher is better."""


class TuningResult(Document):
    """Choice of a method's settings."""

    lr: float
    """Chosen learning rate; the lowest of the grid if no trial finished."""
    is_factor: bool = False
    options: dict[str, int | float | str] = Field(default={})
    """Chosen options of the method; empty for a grid, which tries learning rates only."""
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
    """Maximum number of trials in each method's search; null for a grid."""
    training_samples: int
    validation_samples: int
    """Samples set aside from the training samples; the test set is not used."""
