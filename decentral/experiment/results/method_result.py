"""The results of one method in a comparison: `SeedResult` for each run, and `MethodResult` over all seeds.

`summary.py` computes them from a run's evaluations, and `speedups.py` adds the speed-ups. For a comparison of a user's
script, `script_comparison/results.py` builds them: a variant is then a method, and a repetition is a seed.

The target is the accuracy, test loss or own score that a run is to reach. The merged model is the mean of all nodes'
models. A run "without a clock" is a simulation without virtual time, whose seconds have no meaning.
"""

from typing import Literal

from decentral.experiment.results.document import Document
from decentral.experiment.results.evaluation import SiteResult
from decentral.experiment.results.links import Pairs
from decentral.experiment.results.paired_ratio import Finding
from decentral.experiment.results.privacy import Privacy
from decentral.experiment.results.recipe import Recipe
from decentral.experiment.results.tuning import TuningResult


class Spread(Document):
    """Minimum, median and maximum of a number over the seeds.

    A seed that missed the target counts as the worst and has no number, so the median of three seeds needs two that
    reached it. In a speed-up, a seed at which only the baseline missed the target counts as the best.
    """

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
    """Folder of the run, relative to the comparison's folder."""
    final_accuracy: float | None
    worst_node_accuracy: float | None
    final_test_loss: float | None
    final_metric: float | None = None
    """The user's own score after the last round; null if the experiment has no `metric:`."""
    worst_node_metric: float | None = None
    final_objective: float | None = None
    """The training objective after the last round; null unless `diagnostics` has it."""
    final_distance_to_optimum: float | None = None
    """||xbar - x*|| after the last round; null unless the optimum is known, and in older documents."""
    final_sharpness: float | None = None
    """tr H after the last round; null unless `diagnostics` has sharpness, and in older documents."""
    has_averaged_model: bool = True
    """False if nodes keep separate models; the final scores are then means over the nodes."""
    consensus_distance: float | None
    rounds_to_target: int | None
    """Rounds until the target was met. All `*_to_target` fields refer to the comparison's `target_model`."""
    seconds_to_target: float | None
    bytes_to_target: float | None
    """Mean bytes sent by a node until the target."""
    rounds_to_merged: int | None = None
    seconds_to_merged: float | None = None
    """Seconds until the merged model met the target, including the merge; null if never, and in older documents."""
    rounds_to_every_node: int | None = None
    seconds_to_every_node: float | None = None
    """Seconds until every node's own model met the target; null if never, and in older documents."""
    seconds: float | None
    """Training seconds of the whole run."""
    seconds_with_merge: float | None = None
    """Training seconds plus those of a final merge; the same as `seconds` if no merge is needed or was measured."""
    efficiency: float | None = None
    """Seconds that the comparison's `limit` needs for this run's final test loss, divided by `seconds_with_merge`. Set
    only for runs with a budget and without a target."""
    bytes_per_node: float | None
    """Mean bytes sent by a node in the whole run."""
    speedup_vs_allreduce: float | None
    """All-reduce's seconds to the target divided by this run's, at the same seed; null if either missed the target."""
    speedup_vs_ddp: float | None
    failure: str | None
    """Why the run ended early, such as a divergence, or that its record is partial; null if it finished."""
    steps_per_second: list[float | None] | None = None
    """Steps per second of each node over the whole run; for a token method, the mean over nodes. Null for failed nodes,
    for failed runs, without a clock, and in older documents."""
    staleness: list[list[int]] | None = None
    """Staleness of each node over the whole run, as in `AsynchronousProgress`; null unless it is asynchronous."""
    transport: str | None = None
    """What carried the messages, such as `shared memory`; null for simulated and failed runs and in older documents."""
    final_batch_size: float | None = None
    """Mean last batch size of the nodes that trained; null without `adaptive_batch`, as are the `samples_*` fields."""
    samples_per_node: float | None = None
    """Mean samples in the minibatches of a node in the whole run."""
    samples_to_target: float | None = None
    samples_per_second: float | None = None
    """Samples per second of a node, the mean over nodes; null without a clock."""
    sites: list[SiteResult] | None = None
    """Result of each site at the last evaluation."""
    waited_s: float | None = None
    """Scripts only: seconds per step in which a rank waits for others or for its messages, the mean over ranks."""
    step_bytes: float | None = None
    """Scripts only: bytes that the busiest rank sends in a step."""
    step_s: float | None = None
    """Scripts without a target only: seconds per step of the slowest rank, by which the variants are compared."""
    cpu_wait: float | None = None
    """Share of the training time in which a rank was ready to compute but had no core, at the rank where it is highest.
    Null in simulations, for failed runs, and in older documents."""
    unverified: str | None = None
    """Why the run is not known to have the same data and code as the others; no verdict then names a winner."""


class RepulsionSettings(Document):
    """Repulsion of a self-repellent random walk, and the decay of its steps: the parameters of SA-SRRW's theory."""

    alpha: float
    gamma_decay: float
    """a: visit t has weight (t + 2)^-a in the counts of visits."""
    decay: float
    """b: visit t uses the learning rate times (t + 2)^-b."""


class Speedup(Document):
    """Speed-up of a method: the baseline's seconds to the target divided by the method's, seed by seed.

    The baseline is DDP, the best centralized method, a script's baseline variant, or the comparison's `limit`. A run
    that misses the target counts as the worst. Without a target, runs with a budget of time are compared by their
    `efficiency`, and runs of a script by their `step_s`. `paired_ratio.py` has the statistics.
    """

    over: str
    """Name of the baseline."""
    median: float | None
    """Null if the baseline missed the target too often."""
    low: float | None
    """Lower end of the 95 % confidence interval of the median; null if there are too few seeds for one."""
    high: float | None
    """Upper end; null also if the baseline missed the target too often."""
    pairs: int
    """Number of seeds that were compared."""
    finding: Finding
    """What is shown. It is `no difference shown` if the interval includes 1 or comes within 2 % of it, if chance
    explains such a result among so many methods, or if a run lacked processor time or is `unverified`."""


class MethodResult(Document):
    """Results of one method over all seeds. A number that `SeedResult` has too is the median over `per_seed`."""

    name: str
    algorithm: str
    topology: str | None
    """Key into `Comparison.topologies`; null for a centralized baseline."""
    baseline: bool
    stands_for_ddp: bool = False
    """Whether it is `tree-allreduce` in 16 bits, which has DDP's result on any graph."""
    pairs: Pairs | None = None
    """Between which nodes it sends, relative to the graph of `Comparison.links`; null if that is null."""
    nodes: int | None = None
    """Number of nodes that have trained, if the method has fewer than the comparison."""
    recipe: Recipe | None = None
    """Null for a script, and in older documents."""
    script_momentum: float | None = None
    """Scripts only: the largest momentum of the optimizer and the method, inner or outer; null in older documents."""
    notes: tuple[str, ...] = ()
    """How the method differs from its paper, or changes the optimizer; empty in older documents."""
    has_declared_bytes: bool = False
    """Whether its bytes are those that a user's compressor declares, and not those that were sent."""
    consensus_step: float | None = None
    """The consensus step gamma, as given or as found automatically; null if the method has none."""
    tuning: TuningResult | None = None
    """The trials and the chosen settings; null if the learning rate is that of the experiment file."""
    steps_per_round: int | None = None
    """Steps of all nodes in a round: one each, or the visits of a token method; null for DDP and in older documents."""
    repelled: RepulsionSettings | None = None
    """Parameters of sa-srrw; null for other methods."""
    final_accuracy: float | None
    worst_node_accuracy: float | None
    final_test_loss: float | None
    final_metric: float | None = None
    """The user's own score after the last round; null if the experiment has no `metric:`."""
    worst_node_metric: float | None = None
    final_objective: float | None = None
    final_distance_to_optimum: float | None = None
    final_sharpness: float | None = None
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
    """Speed-up over the best baseline; null without a baseline, or without times to compare, as `Speedup` lists."""
    over_ddp: Speedup | None = None
    """Speed-up over the first baseline that is `ddp`, or else `stands_for_ddp`, or else is `allreduce`. Baselines of
    one node count as none of these."""
    over_one_node: Speedup | None = None
    """Speed-up over the first baseline of one node."""
    over_limit: Speedup | None = None
    """Speed-up over the comparison's `limit`, which is all-reduce over a network that costs nothing."""
    spread: dict[str, Spread]
    """Minimum, median and maximum over the seeds, by the name of each field that is a median."""
    per_seed: list[SeedResult]
    real_runs: tuple[SeedResult, ...] = ()
    """With `real_seeds`: the first runs of `per_seed` on real processes, which check their virtual time."""
    run_kind: Literal["seed", "repetition"] = "seed"
    """What tells the runs apart: a script has its own seeds, and is repeated."""
    pace: ThroughputSpread | None = None
    """Steps per second; null without a clock, if half of the runs or more failed, and in older documents."""
    staleness_counts: str | None = None
    """What staleness counts, in words; null unless the method is asynchronous."""
    privacy: Privacy | None = None
    """Null unless the method trains with differential privacy."""

    @property
    def has_hub(self) -> bool:
        """Whether node 0 has used values from other nodes, and no other node has."""
        by_run = [run.staleness for run in self.per_seed if run.staleness is not None]
        hub_has_uses = any(histograms[0] for histograms in by_run)
        others_have_uses = any(any(histograms[1:]) for histograms in by_run)
        return hub_has_uses and not others_have_uses

    @property
    def epsilon(self) -> float | None:
        """Epsilon of one run's differential privacy; None if no privacy is claimed."""
        return None if self.privacy is None else self.privacy.epsilon

    @property
    def delta(self) -> float | None:
        """Delta of one run's differential privacy; None if no privacy is claimed."""
        return None if self.privacy is None else self.privacy.delta

    @property
    def has_averaged_model(self) -> bool:
        """False if nodes keep separate models; the final scores are then means over the nodes."""
        return all(run.has_averaged_model for run in self.per_seed)

    @property
    def has_momentum(self) -> bool | None:
        """Whether the optimizer or the method has momentum; None if that was not recorded."""
        momentum = max(self.recipe.momentum, self.recipe.outer_momentum) if self.recipe else self.script_momentum
        return None if momentum is None else momentum > 0

    @property
    def has_arrived(self) -> bool:
        """Whether there is a time to compare: to the target, to the limit's loss, or of a script's step."""
        return self.seconds_to_target is not None or any(run.efficiency or run.step_s for run in self.per_seed)

    @property
    def speedup_vs_best(self) -> float | None:
        """Median speed-up over the best centralized baseline; None if this method or the baseline did not arrive."""
        return self.speedup.median if self.speedup and self.has_arrived else None

    @property
    def speedup_over_ddp(self) -> float | None:
        """Median of `over_ddp`; None if this method or that baseline did not arrive."""
        return self.over_ddp.median if self.over_ddp and self.has_arrived else None

    @property
    def efficiency(self) -> float | None:
        """Median speed-up over the comparison's `limit`; None if this method or the limit did not arrive."""
        return self.over_limit.median if self.over_limit and self.has_arrived else None

    @property
    def steps_per_second(self) -> float | None:
        """Steps per second of the median node."""
        return None if self.pace is None else self.pace.median
