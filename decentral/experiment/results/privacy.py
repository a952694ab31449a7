"""The differential privacy that is claimed for a method, as stored in results and printed by `explain`."""

from typing import Literal

from decentral.experiment.results.document import Document


class Privacy(Document):
    """Differential privacy of a method's models, for each training sample."""

    epsilon: float | None
    """Upper bound on epsilon for one run, the largest over the seeds; null if `voided_by` has a reason."""
    delta: float | None
    epsilon_all_seeds: float | None
    """Upper bound on epsilon for the runs of all seeds together, at the same delta."""
    voided_by: list[str]
    """Reasons why epsilon and delta are not claimed; empty if they are."""
    adjacency: Literal["replace", "remove"]
    """Neighboring data sets: one sample of one node is replaced by any other, or left out of all sums."""
    trust: Literal["nodes", "nobody"]
    """nodes: only the mean of all nodes' messages is private. nobody: each message is."""
    seeds: int
    rounds: int
    """Rounds that a run is charged for, including rounds that it repeated after resuming."""
    noise: float
    """Noise multiplier of the gradients in the last run, since that run last resumed."""
    sampling_rate: float
    """Probability that a sample takes part in a round of the last run, at the node where it is highest."""
