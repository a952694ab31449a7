"""The section of the whole experiment, and those of transport, checkpoints, tuning and compared methods."""

from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import Field, PrivateAttr, SerializerFunctionWrapHandler, model_serializer, model_validator

from decentral.config.algorithms import Algorithm, Optimizer
from decentral.config.batch_sizes import AdaptiveBatch
from decentral.config.clock import Clock, SlowTime
from decentral.config.data import Augment, Data
from decentral.config.directions import Direction, find_direction
from decentral.config.models import Models
from decentral.config.networks import NetworkOrName, NetworkShorthand
from decentral.config.order import DataOrder
from decentral.config.participation import Participation, ParticipationShorthand
from decentral.config.partitions import Partition, Shift
from decentral.config.regularizers import Regularizers
from decentral.config.section import OWN_CODE_PATTERN, NameShorthand, OwnCode, Section
from decentral.config.sparsity import SparsitySection
from decentral.config.topology import Topology
from decentral.config.transports import TransportName
from decentral.config.weight_matching import Matching
from decentral.errors import ConfigError

Diagnostic = Literal["gradients", "predictions", "edges", "sharpness", "objective"]


class Transport(Section):
    """Transport of messages, over one link per edge of the graph."""

    name: TransportName = "auto"
    """auto chooses per edge: NCCL between ranks that each have their own GPU, shared memory within a host, MPI under
    mpirun, and otherwise gloo. All-reduce and DDP use NCCL or shared memory if all ranks can, and otherwise gloo. tcp
    is encrypted, and needs one port per host. tcp replaces gloo with `survive`, and under auto for asynchronous
    methods."""
    timeout_s: float = Field(30.0, gt=0, le=86_400)
    """Seconds that a node waits for a neighbor in one exchange before the run fails (exit code 4), besides the time
    that the bytes in flight need. Between hosts and on emulated links, a node waits 30 minutes unless you set this.
    With `survive`, it limits a node that makes no progress, and not a slow link."""
    connect_timeout_s: float = Field(120.0, gt=0, le=86_400)
    """Seconds that processes wait for each other at the start."""
    interface: str | None = None
    """Network interface for messages between hosts, such as eth0; by default, the interface used for the rendezvous."""
    emulate: NetworkOrName = None
    """Network to emulate: messages between the processes of one machine go over gloo, and are slowed to its bandwidths
    and latencies."""
    survive: bool = False
    """Fault tolerance: whether `train` continues when nodes fail or hang. Works over tcp or shared memory. `speedup`
    measures its overhead against baselines without it, but terminates if a process dies."""
    patience_s: float = Field(5.0, gt=0, le=86_400)
    """With `survive`, seconds that a node waits for a neighbor that hangs or lags."""
    late: Literal["skip", "drop", "wait"] = "skip"
    """With `survive`, how to handle a node that lags by `patience_s`. skip: the node agrees with its neighbors to skip
    rounds, and keeps its model. drop: it skips rounds and takes a neighbor's model. wait: its neighbors wait for up to
    `timeout_s`."""
    partition: Literal["continue", "stop"] = "continue"
    """With `survive`, what happens if failures disconnect the graph: training continues in each part, or stops."""
    heal: bool = False
    """With `survive`, whether the neighbors of a missing node connect to each other until it rejoins."""
    max_refusals: int = Field(3, ge=1)
    """With `survive`, the number of invalid messages after which a node disconnects from their sender. It is also the
    number of consecutive spikes after which a node can no longer rejoin."""
    max_magnitude: float | None = Field(1e4, gt=1)
    """With `survive`, a node rejects a message if the magnitude of an element exceeds this factor times the largest
    magnitude in the node's own model (taken as at least 1). null disables this check and spike detection."""
    restarts: int = Field(0, ge=0, le=1000)
    """With `survive`, how many times `train` restarts a failed node, which then takes a neighbor's model. Under
    torchrun the default is --max-restarts."""
    independent_hosts: bool = False
    """With `survive` on several hosts, whether the job continues after SIGTERM on the first host, and after an
    exception in your code on a minority of the hosts. By default either one terminates the job."""
    vacant: list[Annotated[int, Field(ge=1)]] = Field([])
    """With `survive`, nodes of the graph that `train` does not start; `decentral join` adds them to the running job."""

    def list_starting_nodes(self, nodes: int) -> list[int]:
        """Return those of a number of nodes that are not vacant.

        Raises:
            ConfigError: the vacant nodes are not valid.
        """
        vacant, at = {*self.vacant}, (*self.path, "vacant")
        if vacant and not self.survive:
            raise ConfigError("vacant nodes without survive; set transport.survive: true, or remove vacant", at)
        if len(vacant) < len(self.vacant) or not all(node < nodes for node in vacant):
            raise ConfigError(
                f"found {self.vacant}; required: different nodes from 1 to {nodes - 1}, since node 0 starts the job "
                "and `nodes` counts the vacant ones too",
                at,
            )
        return [node for node in range(nodes) if node not in vacant]


class Checkpoint(Section):
    """Checkpoints of `train` and `simulate`, from which --resume continues; `speedup` and DDP write none."""

    every: int | None = Field(None, ge=1)
    """Rounds between checkpoints; one is also written after the last round. By default `interval_s` applies.
    Asynchronous methods count each node's steps, and pause for the checkpoint; if they run for `duration_s`, use
    `every_s`."""
    every_s: float | None = Field(None, gt=0)
    """Seconds on the run's clock between checkpoints of asynchronous runs with `duration_s`. Nodes finish their current
    step first."""
    interval_s: float | None = Field(600.0, gt=0)
    """Wall-clock seconds between checkpoints, if neither `every` nor `every_s` is given; null for none. Simulated
    asynchronous runs ignore it, so that their results do not depend on the machine's speed."""
    keep: int = Field(3, ge=1)
    """Number of checkpoints to keep; older ones are removed once a new one is complete on the disk."""


class Metric(OwnCode):
    """An additional metric, reported with accuracy and test loss in evaluations and results.

    A function of your own gets the model's outputs for all test samples and their targets, and returns a number. Other
    keys are passed to it as options.
    """

    name: str = Field(pattern=f"{OWN_CODE_PATTERN}|^loss$|^perplexity$")
    """`module:function`; or loss, the test loss; or perplexity, its exponential."""
    # Loading refuses a metric without it. The default keeps `higher` out of the digests by which stored runs resume.
    better: Direction = Field(default_factory=lambda: "higher")
    """Whether higher or lower values are better. Required, unless the metric or its function has one of these names:
    accuracy, acc, auc, f1; or loss, error, perplexity, ppl, mae, mse, rmse."""
    target: float | None = None
    """Value of this metric to reach, instead of the experiment's `target`."""

    @model_validator(mode="before")
    @classmethod
    def _add_known_direction(cls, raw: Any) -> Any:
        name = raw.get("name") if isinstance(raw, dict) else None
        better = find_direction(name.rpartition(":")[2]) if isinstance(name, str) else None
        return raw if better is None else {"better": better, **raw}


class Tune(Section):
    """Hyperparameter tuning by `speedup --tune`: each method gets the settings of its best trial on validation data.

    The trial that first reaches the `target` wins. Otherwise the best score wins, and among equal scores the lowest
    loss. With `budget_s`, the loss alone decides. The test set is not used.
    """

    lr: list[Annotated[float, Field(gt=0)]] | None = Field(None, min_length=2)
    """Grid of learning rates, which replace every method's `optimizer.lr`."""
    trials: int | None = Field(None, ge=2)
    """Maximum number of trials per method, in a search that replaces the grid. The search starts from the method's own
    settings, and varies lr, every, bits, rank, outer_momentum, outer_lr, server_lr and buffer in turn."""
    only: dict[str, Annotated[list[str], Field(min_length=1)]] = Field({})
    """Restricts the search to some settings, for the method with a given label, such as `{streaming auto: [lr]}`."""
    validation: float = Field(0.2, gt=0, lt=1)
    """Fraction of the training samples set aside for validation, before the rest is partitioned over the nodes."""
    seeds: list[Annotated[int, Field(ge=0, lt=2**31)]] | None = Field(None, min_length=1)
    """Seeds of the tuning runs; by default the two that follow the experiment's largest seed. Tuning runs are not
    reported."""
    seed: int | None = Field(None, ge=0, lt=2**31)
    """Seed of the tuning runs; short for `seeds` with one entry."""
    rounds: int | None = Field(None, ge=1)
    """Rounds of the tuning runs; by default the experiment's."""


class Method(Section):
    """A method to compare: each section given here replaces the experiment's section as a whole."""

    label: str | None = Field(None, min_length=1, max_length=60)
    """Name in tables; by default built from the algorithm and the topology."""
    algorithm: Algorithm | None = None
    topology: Annotated[Topology, NameShorthand] | None = None
    optimizer: Annotated[Optimizer, NameShorthand] | None = None
    first_seeds: int | None = Field(None, ge=1)
    """Number of seeds with which this method runs, taken from the start of `seeds`; by default all. The verdict
    considers only the decentralized methods that ran with the most seeds."""
    participation: Annotated[Participation, ParticipationShorthand] | None = None
    """Participation for this method; 1 means all nodes."""
    nodes: int | None = Field(None, ge=1)
    """Number of nodes that train with this method. The first nodes are used, and all samples are divided among them.
    The value 1 with `algorithm: allreduce` gives a single-node baseline without communication. Other values work only
    in a simulation."""
    order: DataOrder | None = None
    """Sample order for this method; `default` gives shuffled epochs, whatever the experiment specifies."""
    adaptive_batch: AdaptiveBatch | None = None
    """Adaptive batch size for this method; `none` for a fixed size."""
    sparsity: SparsitySection | None = None
    """Sparsity of this method; `none` for a dense model."""
    regularizers: Regularizers | None = None
    """Regularizers of this method; `none` disables those of the experiment."""
    weight_matching: Annotated[Matching, NameShorthand] | None = None
    """Weight matching of this method; `none` for plain averages."""


class Experiment(Section):
    """An experiment: data, model, nodes, method, and the methods to compare with."""

    name: str = Field("experiment", pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$")
    """Name of the run folder; by default the file's name. It may contain letters, digits, dots, dashes and
    underscores."""
    label: str | None = Field(None, min_length=1, max_length=60)
    """Name of the main method (the top-level `algorithm`) in tables; by default built from the algorithm and the
    topology."""
    nodes: int = Field(ge=1, le=100_000)
    """Number of nodes (model replicas); on real processes, each has `ranks_per_node` ranks."""
    ranks_per_node: Annotated[int, Field(ge=1, le=1024)] | Literal["host"] = 1
    """Ranks per node, or `host` for all ranks that the launcher starts on a host. A node's ranks split each minibatch
    and average their gradients, and each exchanges one shard of the model. The value does not affect simulations."""
    rounds: int = Field(ge=1, le=10**9)
    """Rounds to train; in a round every node takes one step. Here and in `evaluate_every`, `warmup`, `at`, `offset`
    and `every`, a length may also be given as `5 epochs`. In an epoch, all nodes together draw as many samples as the
    training set has."""
    batch_size: Annotated[int, Field(ge=1)] | Annotated[list[Annotated[int, Field(ge=1)]], Field(min_length=1)] = 32
    """Samples per node and step; a list has one number for each node."""
    adaptive_batch: AdaptiveBatch | None = None
    """Rule that grows the batch size from `batch_size`; by default the size is fixed."""
    seeds: list[Annotated[int, Field(ge=0, lt=2**31)]] = Field([0], min_length=1)
    """Seeds of `speedup`, one run each; `train` and `simulate` use the first."""
    evaluate_every: int = Field(10, ge=1)
    """Rounds between evaluations on the test set. Evaluations do not count as training time. Asynchronous methods count
    the mean number of steps per node."""
    duration_s: float | None = Field(None, gt=0)
    """How long asynchronous methods run, in seconds on the run's clock; by default they run for `rounds` steps per
    node."""
    budget_s: float | None = Field(None, gt=0)
    """Training time of each method in `speedup`, in seconds, without the final average. The learning-rate schedule is
    stretched to that time. A synchronous method stops earlier if it reaches `rounds`."""
    evaluate_every_s: float | None = Field(None, gt=0)
    """Seconds between evaluations of runs with duration_s or budget_s; by default a twentieth of the run."""
    diagnostics: list[Diagnostic] = Field(["gradients", "predictions"])
    """What evaluations measure besides the scores; this is not counted as training time. gradients: how much the
    nodes' gradients differ, which costs one all-reduce. predictions: how often a node disagrees with the averaged
    model. edges: a bound on the consensus distance, which costs real processes one all-reduce for each node. sharpness:
    the curvature of the loss, which costs 32 Hessian-vector products on each node and 16 all-reduces. objective: the
    training loss with weight decay; for the models linear and logistic, also how far that is from the optimum."""
    target: float | None = None
    """Target to reach: a minimum accuracy or, for regression, a maximum test loss. To target a loss or a perplexity in
    classification, set `metric.target`."""
    target_model: Literal["merged", "every-node"] = "every-node"
    """The model whose time to the target ranks the methods. merged: the averaged model, including the time to compute
    it once. every-node: the worst of the nodes' own models. The report has both times."""
    metric: Annotated[Metric, NameShorthand] | None = None
    """A metric in addition to accuracy: loss, perplexity, or your own as `module:function`."""
    dtype: Literal["float32", "float64"] = "float32"
    """Precision of parameters and samples."""
    precision: Literal["fp32", "tf32", "bf16", "fp16"] = "fp32"
    """Number format in which models compute gradients, for all methods and baselines; parameters and messages stay
    float32. tf32: matrix products, on GPUs that have it. bf16, fp16: torch.autocast; fp16 scales the loss by 1024."""
    device: str = Field("cpu", pattern=r"^(cpu|auto|(cuda|xpu|mps|npu|hpu)(:\d+)?)$")
    """Device of each rank: cpu; cuda, the GPU of its local rank; cuda:N; or auto, a GPU if there is one. xpu, mps, npu
    and hpu select PyTorch's other accelerators; their messages are staged in CPU memory."""
    threads: int = Field(1, ge=1, le=256)
    """PyTorch threads per rank. `train` and `simulate` use the same number, since it affects the rounding of sums."""
    vectorize: bool | None = None
    """Whether the simulator computes the gradients of all nodes in one batch, with `torch.func`. Results then differ
    from those of real ranks by rounding. It is on by default in sweeps, in tuning trials and for `limit`. If it
    is not possible, a notice says why."""
    data: Data
    targets: Literal["classes", "numbers"] | None = None
    """Whether the targets of your own data are classes or numbers (regression). By default, integers and one-hot rows
    are classes, except that a table's integers are numbers if many of them occur only once, as prices do."""
    test_may_have: list[Literal["training-samples", "untrained-classes"]] = Field([])
    """What the test set of your own data has on purpose, and would otherwise be refused for: samples that are also
    trained on, or classes that no training sample has."""
    workers: int = Field(0, ge=0, le=256)
    """Data loader processes per rank, if your own data function returns PyTorch datasets. Simulated nodes share
    them."""
    partition: Partition | None = None
    """Distribution of samples over nodes, iid by default. Omit it for data that is already split by node."""
    shift: Shift | None = None
    """Feature shift: a per-node transformation of the samples, independent of the partition; none by default."""
    augment: Augment | None = None
    """Random crops and flips of the training images; none by default."""
    unlabeled: int | None = Field(None, ge=1)
    """Training samples that all nodes share without their targets, for distillation. They are set aside before the
    partition, for all compared methods."""
    model: Models
    optimizer: Annotated[Optimizer, NameShorthand] = Optimizer()
    max_grad_norm: float | None = Field(None, gt=0)
    """Norm to which each node clips its gradient; `ddp` clips the mean gradient. With SGD, `streaming` raises this
    threshold, so that clipping slows it no more than it slows `ddp`."""
    regularizers: Regularizers | None = None
    """Noise in the model's layers and penalties on its weights: one, or a list; none by default."""
    sparsity: SparsitySection | None = None
    """A pruned, narrow or low-rank model that is evaluated and saved instead of the dense one; none by default."""
    algorithm: Algorithm
    topology: Annotated[Topology, NameShorthand]
    """Graph of the nodes; optional if no method uses one, as with allreduce and ddp."""
    participation: Annotated[Participation, ParticipationShorthand] | None = None
    """Fraction of the nodes that participate at a time, such as 0.1, or a file that says when each node is available.
    By default all nodes participate. The baselines `allreduce`, `ddp` and `tree-allreduce` ignore this key."""
    weight_matching: Annotated[Matching, NameShorthand] | None = None
    """When to align hidden units before averaging models: only for evaluation, or also during training."""
    order: DataOrder | None = None
    """Order in which a node visits its samples; by default shuffled epochs, without incomplete minibatches."""
    compare: list[Method] = Field([])
    """Methods that `speedup` runs in addition to the main method."""
    baselines: list[Method] = Field(
        [{"algorithm": {"name": "allreduce"}}, {"algorithm": {"name": "ddp"}}], validate_default=True
    )
    """Centralized methods that `speedup` compares with. If the network has only the graph's edges as links, 16-bit
    `tree-allreduce` replaces `ddp`, and the default also includes 4-bit `tree-allreduce`."""
    limit: bool = False
    """Whether `speedup` also simulates ideal all-reduce, whose communication takes no time. A method's efficiency is
    the time of ideal all-reduce divided by the method's time. Both times are measured to the target or, if that is not
    reached, to the method's final test loss."""
    tune: Tune | None = None
    """How `speedup --tune` tunes each method; ignored without --tune."""
    sweep: dict[str, Any] = Field({}, exclude=True)
    """Values to sweep, by key, such as `{nodes: [1, 2, 4], optimizer.lr: [0.1, 0.3]}`. `decentral sweep` runs one
    comparison (a cell) per combination. The key `seed` gives each seed its own cell. `scaling: [strong, weak]` goes
    with `nodes`: strong scaling divides this file's global batch among the nodes, and weak scaling keeps `batch_size`
    per node. To change several keys together, list *cases* under a name of your choice: `problem: [{case: digits, data:
    digits, target: 0.9}, {case: MNIST, data: mnist-5k, target: 0.8}]`."""
    skip: list[str] = Field([], exclude=True)
    """Labels of the methods that are left out. A sweep gives a cell those that do not run on its graph."""
    transport: Annotated[Transport, NameShorthand] = Transport()
    clock: Annotated[Clock | None, NetworkShorthand] = None
    """Time model of simulated runs, which are untimed by default; real processes use wall-clock time. A plain string is
    read as in `transport.emulate`."""
    stragglers: list[SlowTime] = Field([])
    """Nodes that are slowed down. A real process sleeps after each gradient, in proportion to the gradient's compute
    time; with `cpu` it is limited to that fraction of one core instead. The seed determines random intervals, also in
    simulations."""
    least_gradient_s: float | None = Field(None, gt=0)
    """Minimum seconds per gradient on a real process, which sleeps for the remainder. Use it to run more nodes than you
    have cores. Stragglers are slower still. In simulated runs, set `clock.gradient_s` instead."""
    checkpoint: Checkpoint = Checkpoint()
    """When to write checkpoints, and how many to keep."""
    tensorboard: bool = False
    """Whether each run also writes its evaluations as TensorBoard events, to `tensorboard/` in its folder."""
    root: Path | None = None
    """Base folder of relative paths; by default that of the experiment file."""
    _folder: Path = PrivateAttr(default=Path())
    _plans: dict[str, Any] = PrivateAttr(default={})  # of `topology: auto`, by the JSON of the section

    @property
    def folder(self) -> Path:
        """Folder in which relative paths start."""
        return self._folder

    def as_predating_checks(self) -> Self:
        sections = {key: getattr(self, key) for key in ("data", "optimizer", "topology", "clock")}
        changes = {key: section.as_predating_checks() for key, section in sections.items() if section is not None}
        if (emulate := self.transport.emulate) is not None:
            changes["transport"] = self.transport.model_copy(update={"emulate": emulate.as_predating_checks()})
        return super().as_predating_checks().model_copy(update=changes)

    @model_serializer(mode="wrap")
    def _record(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        # Later readers know a run of release 0.5 or earlier by the lack of this key, also after it has resumed.
        return {
            key: value for key, value in serialize(self).items() if key != "test_may_have" or not self.predates_checks
        }

    def without_survival(self) -> "Experiment":
        """Return the experiment with `transport.survive` turned off."""
        if not self.transport.survive:
            return self
        return self.model_copy(update={"transport": self.transport.model_copy(update={"survive": False})})
