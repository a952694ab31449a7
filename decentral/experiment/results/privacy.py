"""The statement of a method's differential privacy, as results and `explain` have it."""

from typing import Literal

from decentral.experiment.results.document import Document


class Privacy(Document):
    """Differential privacy of a method's models, for each training sample."""

    epsilon: float | None
    """Upper bound for one run, the largest over the seeds; null if something voids it."""
    delta: float | None
    epsilon_all_seeds: float | None
    """The same for the runs of all seeds together, at the same delta."""
    voided_by: list[str]
    """Reasons why epsilon and delta are not claimed; empty if they are."""
    adjacency: Literal["replace", "remove"]
    """Neighboring data sets: one sample of one node is replaced by any other, or left out of all sums."""
    trust: Literal["nodes", "nobody"]
    """nodes: only the mean of all nodes' messages is private. nobody: each message is."""
    seeds: int
    rounds: int
    """Rounds that a run is charged for, with those that it repeated after resuming."""
    noise: float
    """Noise multiplier of gradients, in the last run since it last resumed."""
    sampling_rate: float
    """Probability of a sample in a round of that run, at the node where it is highest."""
