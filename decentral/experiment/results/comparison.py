"""Results of a comparison of methods: one document, from which tables and reports are made."""

from math import inf
from typing import Literal

from decentral.config.networks import LinkTable
from decentral.experiment.results.document import Document as Document
from decentral.experiment.results.paired_ratio import Finding
from decentral.experiment.results.privacy import Privacy
from decentral.experiment.results.tuning import TuningResult, TuningSetup
from decentral.topology.auto.plan import Plan

COMPARISON_FILE = "comparison.json"
"""Name of the document in a run folder."""
PARTIAL = "this record is partial"
"""Beginning of the `failure` of a run that has gone on without the nodes of this disk."""

ClockKind = Literal["wall", "virtual", "none"]
ScoreName = Literal["accuracy", "test_loss", "metric"]


class MetricDescription(Document):
    """Score of the user's own."""

    name: str
    """Name of its function."""
    better: Literal["higher", "lower"]


class NodeSpread(Document):
    """Spread of the nodes' own accuracies."""

    min: float
    median: float
    max: float
    std: float
    """Standard deviation over all nodes, not that of a sample."""


class ControlStatistics(Document):
    """Totals of consensus control so far, the same at all nodes."""

    extra_steps: int
    """Gossip steps beyond the method's own."""
    exchanges: int
    """Exchanges of whole models, for extra steps and to measure the distance when no step was needed."""
    short: int
    """Rounds in which max_steps did not suffice."""
    bound: float | None
    """Upper bound on the consensus distance after the last controlled round; null if not finite."""


class AsynchronousProgress(Document):
    """Progress of the nodes of an asynchronous method, each at its own pace."""

    steps: list[int]
    """Steps of each node so far."""
    staleness: list[list[int]]
    """Histogram of each node: how often it used a value that was 0, 1, 2, ... steps old, up to the oldest. The 128th
    entry includes all older ones."""
    seconds: list[float] | None = None
    """Training seconds of each node for these steps; null in older records."""


class TokenLocation(Document):
    """Location of a token at the end of a run."""

    number: int
    visit: int
    """Number of visits so far."""
    generation: int
    """Number of times that the token was restored from a backup."""
    holder: int
    digest: str
    """CRC-32 of the token's tensors, in hexadecimal digits."""


class Scores(Document):
    """Scores of a model on the test samples of one site."""

    accuracy: float | None
    test_loss: float | None
    metric: float | None


class SiteResult(Document):
    """Result of a node that has test samples of its own."""

    name: str | None
    """Its file, or its origins; null if all sites call their file alike."""
    samples: int
    test_samples: int
    together: Scores | None
    """Of the averaged model, or without one of the node's own; null if the node failed."""
    alone: Scores | None
    """Of a model that the node has trained on its own samples; null before the run's end, or if there is none."""


class MergeCost(Document):
    """What one merge of all models costs a node: an all-reduce of about 8 bits a number, or up to 16."""

    seconds: float
    bytes: int
    is_counted: bool
    """Whether the evaluation's seconds and bytes include it, as for methods that end with a merge."""


class Evaluation(Document):
    """Evaluation of a run after a round: one line of `metrics.jsonl`."""

    round: int
    """Rounds completed."""
    seconds: float
    """Training seconds so far by the run's clock, without evaluations; those of the slowest node."""
    loss: float | None
    """Mean minibatch loss of the nodes that trained in the last round; null if none did, and if not finite."""
    test_loss: float | None
    """Test loss of the averaged model; null if not finite."""
    accuracy: float | None
    """Test accuracy of the averaged model; null if the task has no classes."""
    node_accuracy: list[float | None] | None
    """Test accuracy of each node's own model, with the node's own inputs if `shift.test` is set; null if it failed."""
    node_test_loss: list[float | None]
    """Test loss of each node's own model; null if not finite, or if the node failed."""
    consensus_distance: float | None
    """sqrt(mean_i ||x_i - xbar||^2), Kong et al. 2021; exact also on real processes, which average for evaluations."""
    distance_to_optimum: float | None
    """||xbar - x*|| of the averaged model; null unless the task's optimum x* is known."""
    bytes_sent: list[int | None]
    """Bytes sent by each node so far, with headers; null for failed nodes, which all means of this line leave out."""
    accuracy_spread: NodeSpread | None = None
    """Spread of the nodes' own accuracies; null if the task has no classes."""
    heterogeneity: float | None = None
    """zeta^2 = mean_i ||g_i - g||^2 of the nodes' gradients at the averaged model, each on up to 256 of its samples."""
    gradient_diversity: float | None = None
    """mean_i ||g_i||^2 / ||g||^2 of the same gradients; 1 if all are equal."""
    disagreement: float | None = None
    """Share of test predictions in which a node differs from the averaged model; mean over nodes."""
    metric: float | None = None
    """Score of the user's own for the averaged model; null if the experiment has none, or if it is not finite."""
    node_metric: list[float | None] | None = None
    """The same for each node's own model."""
    has_averaged_model: bool = True
    """False if nodes keep separate models. Test loss, accuracy and metric are then the means of the nodes' own, and
    disagreement is with the most frequent prediction."""
    consensus_bound: float | None = None
    """Upper bound on the consensus distance from neighbors' differences alone; null unless diagnostics has edges."""
    moved_units: float | None = None
    """Share of the other nodes' units that matching to the first node moved; null without weight_matching."""
    hessian_trace: float | None = None
    """Estimate of tr H of the training loss at the averaged model; null unless diagnostics has sharpness."""
    consensus_sharpness: float | None = None
    """The same of tr(H Xi), with Xi the covariance of the nodes' models."""
    control: ControlStatistics | None = None
    """Totals of consensus control; null for other methods."""
    free_run: AsynchronousProgress | None = None
    """Progress of an asynchronous method, whose `round` is the nodes' mean number of steps; null for other methods."""
    tokens: list[TokenLocation] | None = None
    """Tokens at the end of a token method's run with `transport.survive`; null in all other lines."""
    batch_sizes: list[int | None] | None = None
    """Batch size of each node in its last step, null if the node failed; null without `adaptive_batch`."""
    samples: list[int | None] | None = None
    """The same of the samples in all of its minibatches so far."""
    sites: list[SiteResult] | None = None
    """Null unless nodes have test samples of their own. Each is then tested on these alone, and the scores of the
    averaged model are means over the sites, weighted by their test samples."""
    merge: MergeCost | None = None
    """Null but in the last line of a run with a target or a budget, and where a hub has the merged model."""

    @property
    def living_nodes(self) -> list[int]:
        """Nodes that have not failed."""
        return [node for node, sent in enumerate(self.bytes_sent) if sent is not None]

    @property
    def accuracies(self) -> list[float]:
        """Accuracies of the living nodes' own models; empty if the task has no classes."""
        return [accuracy for accuracy in self.node_accuracy or () if accuracy is not None]

    @property
    def node_test_losses(self) -> list[float | None]:
        """Test losses of the living nodes' own models."""
        return [self.node_test_loss[node] for node in self.living_nodes]

    @property
    def node_metrics(self) -> list[float | None]:
        """Scores of the living nodes' own models by the user's metric; empty if there is none."""
        return [] if self.node_metric is None else [self.node_metric[node] for node in self.living_nodes]

    @property
    def bytes_per_node(self) -> float:
        """Mean number of bytes sent by the living nodes."""
        sent = [count for count in self.bytes_sent if count is not None]
        return sum(sent) / len(sent)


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


class TopologySummary(Document):
    """Graph of a method, for the picture and the table."""

    nodes: int
    edges: list[tuple[int, int, float]]
    """(i, j, w_ij) with i < j; for a directed graph, the mean of w_ij and w_ji."""
    self_weights: list[float]
    spectral_gap: float
    max_degree: int
    effective_neighbors: float | None = None
    """n_W(0.9) of Vogels et al. 2022, mean over nodes; null if it is not defined or the graph is large."""
    names: dict[int, str] | None = None
    """Names that a file gives its nodes; null without names."""
    plan: Plan | None = None
    """The groups whose links these are; null unless the topology was planned."""


class Network(Document):
    """Links of the network lab that the ranks ran in, or that were emulated; null if not limited."""

    hosts: int
    rate_bit_s: float | None
    """In each direction."""
    latency_s: float | None
    """One way, from host to host."""
    jitter_s: float | None
    loss: float | None
    """Share of packets."""
    rates: list[list[float | None]] | None = None
    """In place of rate_bit_s: by sender and receiver, with the hosts' own lines on the diagonal."""
    latencies: list[list[float | None]] | None = None
    """In place of latency_s: by sender and receiver."""
    is_emulated: bool = False
    """Whether the processes paced their own messages, without a lab."""

    @property
    def kind(self) -> str:
        """What tables call it."""
        return "emulated links" if self.is_emulated else "network lab"

    @classmethod
    def of_emulated(cls, table: LinkTable) -> "Network":
        """Describe emulated links."""
        rates = [[None if rate == inf else rate for rate in row] for row in table.rates]
        latencies = [[value or None for value in row] for row in table.latencies]
        given = {key: rows for key, rows in {"rates": rates, "latencies": latencies}.items() if any(map(any, rows))}
        unused = dict.fromkeys(("rate_bit_s", "latency_s", "jitter_s", "loss"))
        return cls.model_validate({"hosts": len(rates), "is_emulated": True, **unused, **given})

    @property
    def matrices(self) -> dict[str, list[list[float | str]]]:
        """Those that the lab had, without empty cells, as a clock takes them."""
        both: tuple[tuple[str, list[list[float | None]] | None, float | str], ...] = (
            ("rates", self.rates, "inf"),
            ("latencies", self.latencies, 0.0),
        )
        return {key: [[value or empty for value in row] for row in rows] for key, rows, empty in both if rows}


class ScriptSetup(Document):
    """Where and how the variants of a user's script were run."""

    hosts: int
    cores: int
    """Cores that a rank may use on its host."""
    network: str | None
    """What `--emulate` said; null without it."""
    trials: int | None
    """The most trials of a variant's search; null without a search."""
    notes: list[str]
    """Why the figures may not mean what they seem to."""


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
    """Which model the numbers to the target are of; null in older documents, which have those of every node alone."""
    budget_s: float | None = None
    """Seconds that each method has trained, in place of `rounds`."""
    metric: MetricDescription | None = None
    """Score of the user's own; null if the experiment has none, and in older documents."""
    evaluate_every: int | None = None
    """Rounds between evaluations, which limit how exactly a target is timed; null in timed runs and older documents."""
    parameters: int
    """Number of parameters of the model; of different models, the largest; 0 for a script."""
    models: int = 1
    """Number of different models among the nodes."""
    versions: dict[str, str]
    network: Network | None = None
    """Null outside a network lab, where links are as fast as the machine's."""
    tuned: TuningSetup | None = None
    """Null if the learning rates are those of the experiment file."""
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
        """The most trials of a method's search; None if there was none."""
        setup = self.tuned or self.script
        return setup.trials if setup else None

    @property
    def has_accuracy(self) -> bool:
        """Whether the task has classes, and so an accuracy."""
        if self.score != "metric":
            return self.score == "accuracy"
        return any(run.final_accuracy is not None for method in self.methods for run in method.per_seed)
