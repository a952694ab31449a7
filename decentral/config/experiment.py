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
    """Network interface between hosts, such as eth0; by default that of the rendezvous."""
    emulate: NetworkOrName = None
    """Network to emulate between the processes of one machine."""
    survive: bool = False
    """Fault tolerance: whether `train` continues when nodes fail or hang. Works over tcp or shared memory. `speedup`
    measures its overhead against baselines without it, but terminates if a process dies."""
    patience_s: float = Field(5.0, gt=0, le=86_400)
    """With `survive`, seconds that a node waits for a neighbor that hangs or lags."""
    late: Literal["skip", "drop", "wait"] = "skip"
    """With `survive`, how to handle a node that lags by `patience_s`. skip: it skips rounds and keeps its model. drop:
    it skips rounds and takes a neighbor's model. wait: its neighbors wait for up to `timeout_s`."""
    partition: Literal["continue", "stop"] = "continue"
    """With `survive`, what happens if failures disconnect the graph: training continues in each part, or stops."""
    heal: bool = False
    """With `survive`, whether the neighbors of a missing node connect to each other until it rejoins."""
    max_refusals: int = Field(3, ge=1)
    """With `survive`, the number of invalid messages after which their sender is disconnected, and of consecutive
    spikes after which a node cannot rejoin."""
    max_magnitude: float | None = Field(1e4, gt=1)
    """With `survive`, a node rejects a message with an element that exceeds this factor times its model's largest
    magnitude (at least 1). null disables this check and spike detection."""
    restarts: int = Field(0, ge=0, le=1000)
    """With `survive`, how many times `train` restarts a failed node, which then takes a neighbor's model. Under
    torchrun the default is --max-restarts."""
    independent_hosts: bool = False
    """With `survive`, whether the job continues after SIGTERM on the first host, and after an exception in your code on
    a minority of the hosts."""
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
    Asynchronous methods count each node's steps, and pause for the checkpoint."""
    every_s: float | None = Field(None, gt=0)
    """Seconds between checkpoints of asynchronous runs with `duration_s`."""
    interval_s: float | None = Field(600.0, gt=0)
    """Wall-clock seconds between checkpoints, if neither `every` nor `every_s` is given; null for none. Simulated
    asynchronous runs ignore it, to stay reproducible."""
    keep: int = Field(3, ge=1)
    """Number of complete checkpoints to keep."""


class Metric(OwnCode):
    """An additional metric to report.

    A function of your own gets the model's outputs for all test samples and their targets, and returns a number. Other
    keys are passed to it as options.
    """

    name: str = Field(pattern=f"{OWN_CODE_PATTERN}|^loss$|^perplexity$")
    """`module:function`; or loss, the test loss; or perplexity, its exponential."""
    # Loading refuses a metric without it. The default keeps `higher` out of the digests by which stored runs resume.
    better: Direction = Field(default_factory=lambda: "higher")
    """Which values are better. Required, unless the metric or its function is named accuracy, acc, auc, f1, loss,
    error, perplexity, ppl, mae, mse or rmse."""
    target: float | None = None
    """Value of this metric to reach, instead of the experiment's `target`."""

    @model_validator(mode="before")
    @classmethod
    def _add_known_direction(cls, raw: Any) -> Any:
        name = raw.get("name") if isinstance(raw, dict) else None
        better = find_direction(name.rpartition(":")[2]) if isinstance(name, str) else None
        return raw if better is None else {"better": better, **raw}


class Tune(Section):
    """Each method gets the settings of its best trial on validation data.

    The trial that first reaches the `target` wins. Otherwise the best score wins, and among equal scores the lowest
    loss. With `budget_s`, the loss alone decides. The test set is not used.
    """

    lr: list[Annotated[float, Field(gt=0)]] | None = Field(None, min_length=2)
    """Grid of learning rates, which replace every method's `optimizer.lr`."""
    trials: int | None = Field(None, ge=2)
    """Maximum trials per method in a search that replaces the grid. Starting from the method's settings, it varies lr,
    every, bits, rank, outer_momentum, outer_lr, server_lr and buffer in turn."""
    only: dict[str, Annotated[list[str], Field(min_length=1)]] = Field({})
    """The settings to search, by a method's label, such as `{streaming auto: [lr]}`."""
    validation: float = Field(0.2, gt=0, lt=1)
    """Fraction of the training samples set aside for validation."""
    seeds: list[Annotated[int, Field(ge=0, lt=2**31)]] | None = Field(None, min_length=1)
    """Seeds of the tuning runs; by default the two after the experiment's largest."""
    seed: int | None = Field(None, ge=0, lt=2**31)
    """Short for `seeds` with one entry."""
    rounds: int | None = Field(None, ge=1)
    """Rounds of the tuning runs; by default the experiment's."""


class Method(Section):
    """A method to compare: each section given here replaces the experiment's section as a whole."""

    label: str | None = Field(None, min_length=1, max_length=60)
    """Name in tables and legends; by default built from the algorithm and the topology."""
    algorithm: Algorithm | None = None
    topology: Annotated[Topology, NameShorthand] | None = None
    optimizer: Annotated[Optimizer, NameShorthand] | None = None
    first_seeds: int | None = Field(None, ge=1)
    """Number of `seeds` that this method runs; by default all. The verdict considers only the decentralized methods
    with the most seeds."""
    participation: Annotated[Participation, ParticipationShorthand] | None = None
    """Participation for this method; 1 means all nodes."""
    nodes: int | None = Field(None, ge=1)
    """Number of nodes for this method, which divide all samples among them. 1 with `algorithm: allreduce` is a
    single-node baseline; other values need a simulation."""
    order: DataOrder | None = None
    """Sample order for this method."""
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
    """Name of the run folder; by default the file's name."""
    label: str | None = Field(None, min_length=1, max_length=60)
    """Name of the main method (the top-level `algorithm`) in tables."""
    nodes: int = Field(ge=1, le=100_000)
    """Number of nodes (model replicas)."""
    ranks_per_node: Annotated[int, Field(ge=1, le=1024)] | Literal["host"] = 1
    """Ranks per node, or `host` for all ranks of a host. They split each minibatch, and each exchanges one shard of the
    model. Simulations ignore it."""
    rounds: int = Field(ge=1, le=10**9)
    """Rounds to train; in a round every node takes one step. Here and in `evaluate_every`, `warmup`, `at`, `offset` and
    `every`, you may write `5 epochs`: in an epoch, all nodes together draw as many samples as the training set has."""
    batch_size: Annotated[int, Field(ge=1)] | Annotated[list[Annotated[int, Field(ge=1)]], Field(min_length=1)] = 32
    """Samples per node and step; a list has one number for each node."""
    adaptive_batch: AdaptiveBatch | None = None
    """Rule that grows the batch size from `batch_size`."""
    seeds: list[Annotated[int, Field(ge=0, lt=2**31)]] = Field([0], min_length=1)
    """Seeds of `speedup`, one run each; `train` and `simulate` use the first."""
    real_seeds: int | None = Field(None, ge=1)
    """Number of `seeds` that `speedup` runs on real processes; by default all. With fewer, it simulates all seeds with
    `clock`, and their verdict holds if each real run got the predicted steps per second, within a tenth."""
    evaluate_every: int = Field(10, ge=1)
    """Rounds between evaluations on the test set, which do not count as training time. Asynchronous methods count the
    mean steps per node."""
    duration_s: float | None = Field(None, gt=0)
    """Seconds that asynchronous methods run, on the run's clock, instead of `rounds` steps per node."""
    budget_s: float | None = Field(None, gt=0)
    """Seconds that each method trains in `speedup`, without the final average. The learning-rate schedule is stretched
    to fit. Synchronous methods also stop at `rounds`."""
    evaluate_every_s: float | None = Field(None, gt=0)
    """Seconds between evaluations under `duration_s` or `budget_s`; by default a twentieth of the run."""
    diagnostics: list[Diagnostic] = Field(["gradients", "predictions"])
    """What else evaluations measure. gradients: how much the nodes' gradients differ. predictions: how often a node
    disagrees with the averaged model. edges: a bound on the consensus distance (one all-reduce per node). sharpness:
    the curvature of the loss (32 Hessian-vector products per node). objective: the training loss with weight decay and,
    for linear and logistic models, its distance from the optimum."""
    target: float | None = None
    """Target to reach: a minimum accuracy or, for regression, a maximum test loss. For other metrics, set
    `metric.target`."""
    target_model: Literal["merged", "every-node"] = "every-node"
    """With a target, the model that the curves show, and whose time ranks the methods. merged: the averaged
    model, including the time to compute it once. every-node: the worst node's model."""
    metric: Annotated[Metric, NameShorthand] | None = None
    """A metric in addition to accuracy."""
    dtype: Literal["float32", "float64"] = "float32"
    """Precision of parameters and samples."""
    precision: Literal["fp32", "tf32", "bf16", "fp16"] = "fp32"
    """Number format of gradient computations; parameters and messages stay float32. bf16 and fp16 use torch.autocast,
    and fp16 scales the loss by 1024."""
    device: str = Field("cpu", pattern=r"^(cpu|auto|(cuda|xpu|mps|npu|hpu)(:\d+)?)$")
    """Device of each rank: cpu; cuda, the GPU of its local rank; cuda:N; or auto, a GPU if there is one. With xpu, mps,
    npu or hpu, messages pass through CPU memory."""
    threads: int = Field(1, ge=1, le=256)
    """PyTorch threads per rank, also in simulations, since they affect rounding."""
    vectorize: bool | None = None
    """Whether the simulator computes all nodes' gradients in one batch, which changes their rounding. It is on by
    default in sweeps, in tuning and for `limit`."""
    data: Data
    targets: Literal["classes", "numbers"] | None = None
    """Whether your own targets are classes or numbers (regression). By default, integers and one-hot rows are classes,
    except a table's integers if many occur only once."""
    test_may_have: list[Literal["training-samples", "untrained-classes"]] = Field([])
    """What your own test set may have without an error: training samples, or classes that no training sample has."""
    workers: int = Field(0, ge=0, le=256)
    """Data loader processes per rank, for your own PyTorch datasets."""
    partition: Partition | None = None
    """Distribution of samples over nodes, iid by default. Omit it for data that is already split by node."""
    shift: Shift | None = None
    """A different transformation of the samples on each node."""
    augment: Augment | None = None
    """Random crops and flips of the training images."""
    unlabeled: int | None = Field(None, ge=1)
    """Number of training samples that are set aside without their targets, and shared by all nodes for distillation."""
    model: Models
    optimizer: Annotated[Optimizer, NameShorthand] = Optimizer()
    max_grad_norm: float | None = Field(None, gt=0)
    """Norm to which each node clips its gradient; `ddp` clips the mean gradient. With SGD, `streaming` raises this
    threshold, so that clipping slows it no more than it slows `ddp`."""
    regularizers: Regularizers | None = None
    """Noise in the model's layers, and penalties on its weights."""
    sparsity: SparsitySection | None = None
    """A pruned, narrow or low-rank model that is evaluated and saved instead of the dense one."""
    algorithm: Algorithm
    topology: Annotated[Topology, NameShorthand]
    """Graph of the nodes; optional if no method uses one, as with allreduce and ddp."""
    participation: Annotated[Participation, ParticipationShorthand] | None = None
    """Which nodes participate at a time; by default all. The baselines `allreduce`, `ddp` and `tree-allreduce` ignore
    it."""
    weight_matching: Annotated[Matching, NameShorthand] | None = None
    """When to align hidden units before averaging models."""
    order: DataOrder | None = None
    """Order in which a node visits its samples; by default shuffled epochs."""
    compare: list[Method] = Field([])
    """Methods that `speedup` runs in addition to the main method."""
    baselines: list[Method] = Field(
        [{"algorithm": {"name": "allreduce"}}, {"algorithm": {"name": "ddp"}}], validate_default=True
    )
    """Centralized methods that `speedup` compares with. If the network has only the graph's edges as links, 16-bit
    `tree-allreduce` replaces `ddp`, and the default also includes 4-bit `tree-allreduce`."""
    limit: bool = False
    """Whether `speedup` also simulates ideal all-reduce, whose communication takes no time. Its time divided by a
    method's, to the target or else to that method's final test loss, is the method's efficiency."""
    tune: Tune | None = None
    """How `speedup --tune` tunes each method."""
    sweep: dict[str, Any] = Field({}, exclude=True)
    """Values to sweep, by key, such as `{nodes: [1, 2, 4], optimizer.lr: [0.1, 0.3]}`. Each combination is one
    comparison, a cell; the key `seed` gives each seed its own. With `nodes`, `scaling: [strong, weak]` keeps the global
    or the per-node batch size fixed. To change several keys together, list *cases* under any name: `problem: [{case:
    digits, data: digits, target: 0.9}, {case: MNIST, data: mnist-5k, target: 0.8}]`."""
    skip: list[str] = Field([], exclude=True)
    """Labels of the methods to omit. A sweep lists here those that cannot run on a cell's graph."""
    transport: Annotated[Transport, NameShorthand] = Transport()
    clock: Annotated[Clock | None, NetworkShorthand] = None
    """Time model of simulated runs, which are untimed by default. A plain string is read as in `transport.emulate`."""
    stragglers: list[SlowTime] = Field([])
    """Nodes that are slowed down. A real process sleeps after each gradient, unless `cpu` is given."""
    least_gradient_s: float | None = Field(None, gt=0)
    """Minimum seconds per gradient of a real process, which sleeps for the remainder. Use it to run more nodes than you
    have cores."""
    checkpoint: Checkpoint = Checkpoint()
    """When to write checkpoints, and how many to keep."""
    tensorboard: bool = False
    """Whether runs also write TensorBoard events, to `tensorboard/` in their folders."""
    root: Path | None = None
    """Base folder of relative paths; by default the experiment file's."""
    _folder: Path = PrivateAttr(default=Path())
    _plans: dict[str, Any] = PrivateAttr(default={})  # of `topology: auto`, by the JSON of the section

    @property
    def folder(self) -> Path:
        """Folder in which relative paths start."""
        return self._folder

    @property
    def simulates_seeds(self) -> bool:
        """Whether `speedup` on real processes runs only some of the seeds there, and simulates all."""
        return self.real_seeds is not None and self.real_seeds < len(self.seeds)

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
