"""The document `comparison.json`, from which all tables and reports are made.

A single run writes this document too, as a comparison of one method. Its parts are defined in `method_result.py`,
`conditions.py` and `evaluation.py`, and can also be imported from here.
"""

from typing import Literal

from decentral.experiment.results.conditions import Network, ScriptSetup, TopologySummary
from decentral.experiment.results.document import Document
from decentral.experiment.results.evaluation import (
    AsynchronousProgress,
    ControlStatistics,
    Evaluation,
    MergeCost,
    NodeSpread,
    Scores,
    SiteResult,
    TokenLocation,
)
from decentral.experiment.results.links import Links
from decentral.experiment.results.method_result import (
    MethodResult,
    RepulsionSettings,
    SeedResult,
    Speedup,
    Spread,
    ThroughputSpread,
)
from decentral.experiment.results.tuning import TuningSetup

__all__ = [
    "COMPARISON_FILE",
    "PARTIAL",
    "AsynchronousProgress",
    "ClockKind",
    "Comparison",
    "ControlStatistics",
    "Document",
    "Evaluation",
    "MergeCost",
    "MethodResult",
    "MetricDescription",
    "Network",
    "NodeSpread",
    "RepulsionSettings",
    "ScoreName",
    "Scores",
    "ScriptSetup",
    "SeedResult",
    "SiteResult",
    "Speedup",
    "Spread",
    "ThroughputSpread",
    "TokenLocation",
    "TopologySummary",
]

COMPARISON_FILE = "comparison.json"
"""Name of the document in a run folder."""
PARTIAL = "this record is partial"
"""Beginning of a run's `failure` if the run went on without the nodes that write to this disk."""

ClockKind = Literal["wall", "virtual", "none"]
ScoreName = Literal["accuracy", "test_loss", "metric"]


class MetricDescription(Document):
    """Name and direction of the score that the user supplies as `metric:`."""

    name: str
    """Name of the function that computes the score."""
    better: Literal["higher", "lower"]


class Comparison(Document):
    """Results of a whole comparison."""

    experiment: str
    command: str
    """Command that reproduces the comparison."""
    clock: ClockKind
    """wall: real time. virtual: simulated time. none: a simulation without time, whose seconds have no meaning."""
    nodes: int
    rounds: int
    seeds: list[int]
    score: ScoreName
    """Main score, which the target refers to."""
    target: float | None
    target_model: Literal["merged", "every-node"] | None = None
    """Which model the `*_to_target` fields refer to; null in older documents, where it is always every node's own."""
    budget_s: float | None = None
    """Seconds that each method has trained, in place of `rounds`."""
    metric: MetricDescription | None = None
    """Score of the user's own; null if the experiment has none, and in older documents."""
    evaluate_every: int | None = None
    """Rounds between evaluations, which limit how exactly an arrival is timed; null in timed runs and older
    documents."""
    parameters: int
    """Number of parameters of the model, or of the largest if the nodes' models differ; 0 for a script."""
    models: int = 1
    """Number of different models among the nodes."""
    versions: dict[str, str]
    inputs: dict[str, str] | None = None
    """Fingerprints of the data and the code, by name; null for a script, and in older documents."""
    network: Network | None = None
    """Null without a network lab or emulated links: links are then as fast as the machine's."""
    links: Links | None = None
    """Which pairs of nodes were links, and how fast; null without a clock, and in older documents."""
    tuned: TuningSetup | None = None
    """How the trials were made; null if the learning rates are those of the experiment file."""
    unequal: bool = False
    """True if the experiment gives nodes different speeds: by stragglers, a clock or different batch sizes."""
    topologies: dict[str, TopologySummary]
    methods: list[MethodResult]
    limit: MethodResult | None = None
    """All-reduce over a network that costs nothing, in virtual time; null if not requested."""
    predicted: list[MethodResult] | None = None
    """The same methods in virtual time, with DDP as all-reduce; folders are in `predicted/`. null if not requested."""
    script: ScriptSetup | None = None
    """Null unless `decentral compare` has run a script: its variants are the methods, which have no evaluations."""

    @property
    def trials(self) -> int | None:
        """Maximum number of trials in each method's search; None if there was no search."""
        setup = self.tuned or self.script
        return setup.trials if setup else None

    @property
    def has_accuracy(self) -> bool:
        """Whether the task has classes, and so an accuracy."""
        if self.score != "metric":
            return self.score == "accuracy"
        return any(run.final_accuracy is not None for method in self.methods for run in method.per_seed)
