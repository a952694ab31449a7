"""The results of one method in a comparison: `SeedResult` for each run, and `MethodResult` over all seeds.

`summary.py` computes them from a run's evaluations, and `speedups.py` adds the speed-ups.
"""

from typing import Literal

from decentral.experiment.results.document import Document
from decentral.experiment.results.evaluation import SiteResult
from decentral.experiment.results.paired_ratio import Finding
from decentral.experiment.results.privacy import Privacy
from decentral.experiment.results.tuning import TuningResult


class Spread(Document):
    """Spread over the seeds. A seed that missed the target counts as the worst and has no number, so a median of three
    needs two. In a speed-up, a seed at which only the baseline missed the target counts as the best."""

    min: float | None
    median: float | None
    max: float | None


class ThroughputSpread(Document):
    """Steps per second of the slowest, the median and the fastest node, each the median over the seeds."""

    slowest: float
    median: float
    fastest: float


class SeedResult(Document):
    """Result of one method at one seed."""

    seed: int
    folder: str
    """Run folder, relative to that of the comparison."""
    final_accuracy: float | None
    worst_node_accuracy: float | None
    final_test_loss: float | None
    final_metric: float | None = None
    """Score of the user's own; null if the experiment has none."""
    worst_node_metric: float | None = None
    has_averaged_model: bool = True
    """False if the final scores are the means of the nodes' own."""
    consensus_distance: float | None
    rounds_to_target: int | None
    """Until the comparison's `target_model` has the target, as are the other numbers to the target."""
    seconds_to_target: float | None
    bytes_to_target: float | None
    """Mean bytes sent by a node until the target."""
    rounds_to_merged: int | None = None
    seconds_to_merged: float | None = None
    """Until the merged model has the target, with the merge; null also in older documents."""
    rounds_to_every_node: int | None = None
    seconds_to_every_node: float | None = None
    """Until every node's own model has it; null also in older documents."""
    seconds: float | None
    """Training seconds of the whole run."""
    seconds_with_merge: float | None = None
    """The same with a last merge, if the run needs one and has measured it."""
    efficiency: float | None = None
    """After a budget without a target: the seconds in which the limit gets to the final test loss, over these."""
    bytes_per_node: float | None
    """Mean bytes sent by a node in the whole run."""
    speedup_vs_allreduce: float | None
    """Seconds to the target of the baseline over those of this method, same seed; null if either missed the target."""
    speedup_vs_ddp: float | None
    failure: str | None
    """Why the run ended early, such as a divergence, or that its record is partial; null if it finished."""
    steps_per_second: list[float | None] | None = None
    """Steps per second of each node over the whole run; of a token method, the mean over nodes. null for failed nodes,
    for failed runs, without a clock, and in older documents."""
    staleness: list[list[int]] | None = None
    """Staleness of each node over the whole run, as in `AsynchronousProgress`; null unless it is asynchronous."""
    transport: str | None = None
    """What carried the messages, such as `shared memory`; null for simulated and failed runs and in older documents."""
    final_batch_size: float | None = None
    """Mean over the nodes that have trained; null without `adaptive_batch`, as are the numbers of samples."""
    samples_per_node: float | None = None
    """Mean samples in the minibatches of a node in the whole run."""
    samples_to_target: float | None = None
    samples_per_second: float | None = None
    """Of the mean node; null without a clock."""
    sites: list[SiteResult] | None = None
    """As in the last evaluation."""
    waited_s: float | None = None
    """Of a script: seconds of a step in which a rank waits for others or for its messages, the mean over ranks."""
    step_bytes: float | None = None
    """Of a script: bytes that the busiest rank sends in a step."""
    step_s: float | None = None
    """Of a script without a target: seconds of a step of the slowest rank, by which its variants are compared."""


class RepulsionSettings(Document):
    """Repulsion of a self-repellent random walk, and the decay of its steps: the parameters of SA-SRRW's theory."""

    alpha: float
    gamma_decay: float
    """a: visit t has weight (t + 2)^-a in the counts of visits."""
    decay: float
    """b: visit t uses the learning rate times (t + 2)^-b."""


class Speedup(Document):
    """Speed-up over the best centralized baseline: its seconds to the target over those of a method, at each seed.

    A run that misses the target counts as the worst. `results.paired_ratio` has the statistics.
    """

    over: str
    """Name of the baseline: the fastest by its median."""
    median: float | None
    """Null if the baseline missed the target too often."""
    low: float | None
    """Lower end of the 95 % confidence interval of the median; null if there are too few seeds for one."""
    high: float | None
    """Upper end; null also if the baseline missed the target too often."""
    pairs: int
    """Number of seeds that were compared."""
    finding: Finding
    """What the interval shows; `no difference shown` if it includes 1, or comes within 2 % of it."""


class MethodResult(Document):
    """Results of one method over all seeds; plain fields are medians over `per_seed`."""

    name: str
    algorithm: str
    topology: str | None
    """Key into `Comparison.topologies`; null for a centralized baseline."""
    baseline: bool
    consensus_step: float | None = None
    """gamma, given or found; null if the method has none."""
    tuning: TuningResult | None = None
    """Null if the learning rate is that of the experiment file."""
    steps_per_round: int | None = None
    """Steps of all nodes in a round: one each, or the visits of a token method; null for DDP and in older documents."""
    repelled: RepulsionSettings | None = None
    """Parameters of sa-srrw; null for other methods."""
    final_accuracy: float | None
    worst_node_accuracy: float | None
    final_test_loss: float | None
    final_metric: float | None = None
    """Score of the user's own; null if the experiment has none."""
    worst_node_metric: float | None = None
    rounds_to_target: float | None
    seconds_to_target: float | None
    bytes_to_target: float | None
    rounds_to_merged: float | None = None
    seconds_to_merged: float | None = None
    rounds_to_every_node: float | None = None
    seconds_to_every_node: float | None = None
    seconds: float | None
    bytes_per_node: float | None
    speedup_vs_allreduce: float | None
    speedup_vs_ddp: float | None
    final_batch_size: float | None = None
    samples_per_node: float | None = None
    samples_to_target: float | None = None
    samples_per_second: float | None = None
    waited_s: float | None = None
    step_bytes: float | None = None
    speedup: Speedup | None = None
    """Null without a clock, a target or a baseline."""
    over_limit: Speedup | None = None
    """The same over the comparison's `limit`."""
    spread: dict[str, Spread]
    """Spread of each of the plain numbers above."""
    per_seed: list[SeedResult]
    run_kind: Literal["seed", "repetition"] = "seed"
    """What tells the runs apart: a script has its own seeds, and is repeated."""
    pace: ThroughputSpread | None = None
    """Steps per second; null without a clock, if no run finished, and in older documents."""
    staleness_counts: str | None = None
    """What staleness counts, in words; null unless the method is asynchronous."""
    privacy: Privacy | None = None
    """Null unless the method is one of differential privacy."""

    @property
    def epsilon(self) -> float | None:
        """Epsilon of one run; None if none is claimed."""
        return None if self.privacy is None else self.privacy.epsilon

    @property
    def delta(self) -> float | None:
        """The delta of that epsilon."""
        return None if self.privacy is None else self.privacy.delta

    @property
    def has_averaged_model(self) -> bool:
        """False if the final scores are the means of the nodes' own."""
        return all(run.has_averaged_model for run in self.per_seed)

    @property
    def has_arrived(self) -> bool:
        """Whether there is a time to compare: to the target, to the limit's loss, or of a script's step."""
        return self.seconds_to_target is not None or any(run.efficiency or run.step_s for run in self.per_seed)

    @property
    def speedup_vs_best(self) -> float | None:
        """Median speed-up over the best centralized baseline; None if this method or the baseline did not arrive."""
        return self.speedup.median if self.speedup and self.has_arrived else None

    @property
    def efficiency(self) -> float | None:
        """Median of the limit's seconds to the target over this method's; None if one of the two did not arrive."""
        return self.over_limit.median if self.over_limit and self.has_arrived else None

    @property
    def steps_per_second(self) -> float | None:
        """Steps per second of the median node."""
        return None if self.pace is None else self.pace.median
