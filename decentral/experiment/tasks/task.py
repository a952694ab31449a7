"""The learning task of one seed: the data, the samples of each node, and the initial model."""

import warnings
from copy import deepcopy
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from zlib import crc32

import torch
from torch import Tensor, nn

from decentral.config import GCIDE, GPT, GRU, Experiment, OwnCode, Pretrained, PydocTopics
from decentral.config.local_training import LocalTraining
from decentral.config.order import PacedOrder
from decentral.data import loading, partition
from decentral.data.augmentation import Augmentation, AugmentedBatches
from decentral.data.dataset import Data
from decentral.data.feature_shift import FeatureShift, build_shift
from decentral.data.minibatches import Batches, Minibatches, StoredBatches
from decentral.data.orders import NamedOrder
from decentral.data.origins import add_sites
from decentral.data.split_checks import check_split
from decentral.data.stored_samples import CPU, StoredColumn
from decentral.data.streams import StreamBatches
from decentral.data.text_files import Paths, list_texts, load_texts
from decentral.data.unlabeled_split import hold_out_unlabeled
from decentral.data.validation_split import hold_out_validation
from decentral.errors import ConfigError, Notice, locate_at
from decentral.experiment.tasks.adaptive_batches import AdaptiveBatches, BatchPolicy
from decentral.experiment.tasks.difficulty import score_difficulty
from decentral.experiment.tasks.metric import Metric, load_metric
from decentral.experiment.tasks.model_groups import ModelGroup, build_model_groups, count_parameters, deal_models
from decentral.experiment.tasks.objective import Objective, build_layout, flat_parameters
from decentral.experiment.tasks.precision import FULL_PRECISION, Precision
from decentral.experiment.tasks.pretrained import load_tokenizer
from decentral.experiment.tasks.regularizers import regularize
from decentral.experiment.tasks.sparsity import NodeSparsity, build_rule, deploy_vector
from decentral.interface.local_problem import UnlabeledSamples
from decentral.interface.peer import Layout
from decentral.interface.sample_weights import MAX_PASS_SIZE
from decentral.nn.sparsity import Sparsity
from decentral.primitives.placement import find_widest_dtype
from decentral.runtime import pieces
from decentral.runtime.launch.own_device import resolve_own_device
from decentral.runtime.parameter_views import ParameterViews
from decentral.runtime.stored_vectors import store_copy
from decentral.seeding import derive_seed


@dataclass(frozen=True, eq=False)
class Task:
    """The data, its split among the nodes and the initial model, which all methods share at one seed.

    Only `local_training` and `batch_policy` belong to a single method. `build_task` creates a task.
    """

    data: Data
    shards: tuple[Tensor, ...]  # by node, indices of its training samples
    initial_model: nn.Module  # never trained: nodes get copies. The largest, if models differ; see `for_node`
    batch_sizes: tuple[int, ...]  # by node
    seed: int
    device_name: str = "cpu"  # the experiment's `device`
    shift: FeatureShift | None = None  # how the features of nodes differ; None for no difference
    augmentation: Augmentation | None = None  # of the images in minibatches
    precision: Precision = FULL_PRECISION
    stream_nodes: tuple[int, ...] = ()  # the nodes that share the samples of a stream
    metric: Metric | None = None  # the user's own metric
    groups: tuple[ModelGroup, ...] = ()  # nodes by their model, the largest first; empty if all have the same model
    unlabeled: Tensor | None = None  # (M, ...) inputs that all nodes share
    local_training: LocalTraining = field(default_factory=LocalTraining)
    batch_policy: BatchPolicy | None = None  # None unless the method has `adaptive_batch`
    pass_size: int = MAX_PASS_SIZE  # samples in a forward pass outside training
    max_grad_norm: float | None = None
    shares_frozen: bool = False  # whether copies of the model may share their frozen parameters, which never change

    @cached_property
    def device(self) -> torch.device:
        """The device of this process's nodes.

        Raises:
            MissingEnvironmentError: the device does not exist.
            ConfigError: the device does not support the model's dtype.
        """
        device = resolve_own_device(self.device_name)
        if self.dtype == torch.float64 and find_widest_dtype(device) != torch.float64:
            raise ConfigError(f"found `dtype: float64`, but {device} has no float64; use `dtype: float32`", ("dtype",))
        return device

    @cached_property
    def fingerprint(self) -> int:
        """CRC-32 by which processes compare their samples. Of samples that are not in memory, it covers only some."""
        data = self.data
        if data.checksum is not None:
            return data.checksum
        checksum = 0
        for column in (data.train_inputs, data.train_targets, data.test_inputs, data.test_targets):
            if isinstance(column, StoredColumn):
                checksum = crc32(repr(column.shape).encode(), checksum)
            tensor = column if isinstance(column, Tensor) else column.load_some()
            checksum = crc32(tensor.contiguous().numpy().tobytes(), checksum)
        return checksum if self.unlabeled is None else crc32(self.unlabeled.contiguous().numpy().tobytes(), checksum)

    def for_node(self, node: int) -> "Task":
        """Return the task with one node's initial model and loss; the task itself if all nodes have the same model."""
        for group in self.groups:
            if node in group.nodes:
                return replace(
                    self, initial_model=group.initial_model, data=group.data, groups=(), pass_size=group.pass_size
                )
        return self

    @property
    def held_nodes(self) -> list[int]:
        """The nodes whose samples this process has: all nodes, unless each node reads its own local data."""
        return [node for node, shard in enumerate(self.shards) if not shard.is_meta]

    @property
    def initial_models(self) -> list[nn.Module]:
        """The distinct initial models of the nodes, the largest first."""
        return [group.initial_model for group in self.groups] or [self.initial_model]

    @cached_property
    def _unlabeled_on_device(self) -> Tensor:
        """The unlabeled inputs on the device, in one copy for all nodes of this process."""
        assert self.unlabeled is not None
        return self.unlabeled.to(self.device)

    def build_module(self) -> nn.Module:
        """Copy the initial model for a node."""
        shares = self.shares_frozen and self.device.type == "cpu"
        not_copied = {id(p): p for p in self.initial_model.parameters() if shares and not p.requires_grad}
        return deepcopy(self.initial_model, not_copied).to(self.device)

    def share_initial_vector(self) -> Tensor:
        """Return the initial model as a flat vector `(d,)`, which the caller must not change.

        To save memory, a large vector on the CPU is kept in a file, and `initial_model` then consists of views of it.
        """
        vector = self.initial_vector()
        if vector.is_cpu and vector.nbytes > pieces.LARGE_BYTES:
            vector = store_copy(vector)
            trained = [parameter for parameter in self.initial_model.parameters() if parameter.requires_grad]
            ParameterViews(trained, self.layout, separate=True).point_at(vector)
        return vector

    def initial_vector(self) -> Tensor:
        """Copy the initial model's parameters to a flat vector `(d,)`."""
        return flat_parameters(self.initial_model).to(self.device)

    @cached_property
    def sparsity(self) -> Sparsity | None:
        """The rule of `sparsity:`; None for dense models."""
        return build_rule(self.local_training.sparsity)

    def deploy(self, x: Tensor) -> Tensor:
        """Return the deployed (sparse, narrow or low-rank) model `(d,)` of `x: (d,)`; `x` itself without sparsity."""
        return x if self.sparsity is None else deploy_vector(self.sparsity, x, self.layout)

    def build_batches(self, node: int) -> Minibatches:
        """Create a node's minibatches, beginning with the first."""
        batches = self._build_plain_batches(node)
        return batches if self.augmentation is None else AugmentedBatches(batches, self.augmentation)

    def _build_plain_batches(self, node: int) -> Minibatches:
        if (stream := self.data.stream) is not None:
            position = self.stream_nodes.index(node) if node in self.stream_nodes else 0
            share = (position, len(self.stream_nodes))
            return StreamBatches(stream, share, self.batch_sizes[node], self.seed, node, self.device)
        order = self.local_training.order
        if order is None or order.name == "default":
            return self._build_indexed_batches(node)
        if isinstance(order, PacedOrder) and node not in self._difficulties:
            node_task = self.for_node(node)
            batches = self._build_indexed_batches(node)
            self._difficulties[node] = score_difficulty(
                order, node_task.initial_model, node_task.data.loss, batches, self.device, node_task.pass_size
            )
        samples = len(self.shards[node])
        size = self.batch_sizes[node]
        device = CPU if isinstance(self.data.train_inputs, StoredColumn) else self.device
        named = NamedOrder(order, samples, size, self.seed, node, self._difficulties.get(node), device)
        return self._build_indexed_batches(node, named)

    @cached_property
    def _difficulties(self) -> dict[int, Tensor]:
        """The difficulty of each sample, by node; cached, since evaluations and DDP build the minibatches again."""
        return {}

    def _build_indexed_batches(self, node: int, order: NamedOrder | None = None) -> Batches | StoredBatches:
        if isinstance(self.data.train_inputs, StoredColumn):
            samples = self.data.train_inputs.select(self.shards[node]).to(self.device).samples
            return StoredBatches(samples, self.batch_sizes[node], self.seed, node, order)
        return Batches(*self.load_samples(node), self.batch_sizes[node], self.seed, node, order)

    def samples(self, node: int, chosen: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return a node's training inputs, with its feature shift, and targets, both `(N_i, ...)` and on the CPU.

        `chosen` are indices among the node's samples; all by default.
        """
        shard = self.shards[node]
        indices = shard if chosen is None else shard[chosen]
        inputs = self.data.train_inputs
        if isinstance(inputs, StoredColumn):
            return inputs.samples.request(indices, derive_seed(self.seed, node, "fixed samples"))()
        targets = self.data.train_targets[indices]
        if self.shift is None:
            return inputs[indices], targets
        # Transform all of the node's samples, since noise is drawn in their order.
        inputs = self.shift.transform_training(inputs[shard], node)
        return (inputs if chosen is None else inputs[chosen]), targets

    def load_samples(self, node: int, chosen: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Return a node's training inputs and targets as `samples` does, but on the task's device."""
        inputs, targets = self.samples(node, chosen)
        return inputs.to(self.device), targets.to(self.device)

    def count_samples(self, node: int) -> int | None:
        """Return a node's number of training samples; None for a stream."""
        return len(self.shards[node]) if self.data.stream is None else None

    def relative_samples(self, node: int) -> float:
        """Return a node's number of training samples, divided by the mean over all nodes."""
        return len(self.shards[node]) * len(self.shards) / self._sample_count

    @cached_property
    def _sample_count(self) -> int:
        return sum(map(len, self.shards))

    def without_node(self, node: int) -> "Task":
        """Return a task in which the other nodes share a node's samples; the node keeps them for evaluation only."""
        others = [other for other in range(len(self.shards)) if other != node]
        shards = list(self.shards)
        for position, other in enumerate(others):
            shards[other] = torch.cat([shards[other], self.shards[node][position :: len(others)]]).sort().values
        return replace(self, shards=tuple(shards), stream_nodes=tuple(others))

    def test_inputs(self, node: int) -> Tensor | None:
        """Return the test inputs with a node's feature shift, on the CPU; None if test inputs are not shifted."""
        if self.shift is None or not self.shift.section.test:
            return None
        return self.shift.transform_test(self.data.tensors[2], node)

    def build_objective(self, node: int) -> Objective:
        """Create a node's objective, with its own copy of the model, its minibatches and its regularizers."""

        def load_unlabeled() -> UnlabeledSamples:
            return UnlabeledSamples(self._unlabeled_on_device, node_task.data.read_logits)

        node_task = self.for_node(node)
        loss = node_task.data.loss
        samples = partial(self.load_samples, node) if self.data.stream is None else None
        unlabeled = None if self.unlabeled is None else load_unlabeled
        batches = self.build_batches(node)
        if (policy := self.batch_policy) is not None:
            batches = AdaptiveBatches(batches, policy, self.batch_sizes[node], self.count_samples(node), loss)
        objective = Objective(node_task.build_module(), loss, batches, self.precision, samples, unlabeled)
        objective.penalty = regularize(objective.module, node_task.initial_model, self.local_training.regularizers)
        objective.pass_size = node_task.pass_size
        objective.max_grad_norm = self.max_grad_norm
        if self.sparsity is not None:
            objective.sparsity = NodeSparsity(self.sparsity, node_task.initial_vector(), objective.layout)
        return objective

    @property
    def dtype(self) -> torch.dtype:
        """Dtype of the flat vector."""
        return next(p.dtype for p in self.initial_model.parameters() if p.requires_grad)

    @property
    def layout(self) -> Layout:
        """Position of each parameter tensor in the flat vector."""
        return build_layout(self.initial_model)

    @property
    def parameter_count(self) -> int:
        """Number d of trainable parameters."""
        return count_parameters(self.initial_model)

    def describe_parameters(self) -> str:
        """Describe the size of the models, such as `650 parameters` or `2 models of 650 to 4810 parameters`."""
        if not self.groups:
            return f"{self.parameter_count} parameters"
        fewest = count_parameters(self.groups[-1].initial_model)
        return f"{len(self.groups)} models of {fewest} to {self.parameter_count} parameters"


def build_task(experiment: Experiment, seed: int, validation: float | None = None, data: Data | None = None) -> Task:
    """Load and split the data of an experiment, build its model, and test the model on two samples.

    Args:
        validation: share of the training samples to use as test samples; None for the original test samples.
        data: the experiment's data, if the caller has loaded it already.

    Raises:
        ConfigError: the experiment or the user's code is at fault.
        MissingEnvironmentError: a package for the data is missing.
    """
    loaded = data or load_experiment_data(experiment, seed)
    check_split(loaded, experiment)
    _report_targets(loaded, experiment)
    if validation is not None:
        loaded = hold_out_validation(loaded, validation, seed, experiment.data.path)
    unlabeled = None
    if experiment.unlabeled is not None:
        loaded, unlabeled = hold_out_unlabeled(loaded, experiment.unlabeled, experiment.nodes, seed)
    shards = loaded.shards
    if loaded.stream is not None:
        _check_stream(experiment)
    elif shards is not None and experiment.partition is not None:
        raise ConfigError(
            f"data {experiment.data.name} comes with its own split, one part for each node; remove partition",
            experiment.partition.path,
        )
    if shards is None:
        shards = partition.split_samples(
            experiment.partition, loaded.train_targets, experiment.nodes, seed, loaded.origins
        )
        if experiment.shift is None:
            loaded = add_sites(loaded, shards)
    if experiment.shift is not None and (loaded.stream or isinstance(loaded.train_inputs, StoredColumn)):
        raise ConfigError(
            f"the samples of {experiment.data.name} are loaded one minibatch at a time, and shift needs all of them; "
            "remove shift, or transform them in the data set",
            experiment.shift.path,
        )
    shift = build_shift(experiment.shift, loaded.sample_shape, loaded.train_inputs.dtype, seed)
    metric = load_metric(experiment.metric, experiment.folder)
    sizes = _list_batch_sizes(experiment)
    groups = build_model_groups(experiment, loaded, seed, metric, sizes)
    loaded = groups[0].data
    if loaded.classes is not None and experiment.target is not None and not 0 <= experiment.target <= 1:
        other = f"for a perplexity or a loss, write metric: {{name: perplexity, target: {experiment.target:g}}}"
        found = f"found {experiment.target:g}; required: an accuracy from 0 to 1, such as 0.95"
        raise ConfigError(f"{found}; {other}", ("target",))
    if loaded.optimum is None and loaded.stream is None:
        _report_small_nodes(shards, sizes, sum(map(len, shards)))
    return Task(
        data=loaded,
        shards=shards,
        initial_model=groups[0].initial_model,
        batch_sizes=sizes,
        seed=seed,
        device_name=experiment.device,
        shift=shift,
        augmentation=None if experiment.augment is None else Augmentation(experiment.augment, loaded),
        precision=_choose_precision(experiment),
        stream_nodes=tuple(range(experiment.nodes)),
        metric=metric,
        groups=groups if len(groups) > 1 else (),
        unlabeled=unlabeled,
        pass_size=groups[0].pass_size,
        max_grad_norm=experiment.max_grad_norm,
        shares_frozen=isinstance(experiment.model, Pretrained),
    )


def load_experiment_data(experiment: Experiment, seed: int) -> Data:
    """Load the experiment's data. Text files are split by the model's tokenizer if the model is pretrained."""
    dtype = getattr(torch, experiment.dtype)
    origin = getattr(experiment.partition, "column", None)
    section = experiment.data
    nodes = experiment.nodes
    folder = experiment.folder
    model = deal_models(experiment)[0][0]
    if isinstance(section, Paths) and (section.context or isinstance(model, GRU | GPT | Pretrained)):
        with locate_at(section.path):
            if files := list_texts(section, folder):
                tokenizer = load_tokenizer(model, folder) if isinstance(model, Pretrained) else None
                return load_texts(section, files, tokenizer)
    if isinstance(section, PydocTopics | GCIDE) and isinstance(model, Pretrained):
        found = f"found the character-level data {section.name} for {model.name}, which has its own tokenizer"
        raise ConfigError(f"{found}; give a file or a folder of text as data", section.path)
    return loading.load_data(section, nodes, seed, folder, dtype, experiment.targets, experiment.workers, origin)


def _check_stream(experiment: Experiment) -> None:
    """Raise ConfigError if a stream, which can only be read in order, is given a partition other than `iid`."""
    if experiment.partition is not None and experiment.partition.name != "iid":
        raise ConfigError(
            f"{experiment.data.name} returned an iterable data set, whose samples go to the {experiment.nodes} nodes "
            "in turn; remove partition, or return a map-style data set",
            experiment.partition.path,
        )


def _choose_precision(experiment: Experiment) -> Precision:
    if experiment.precision != "fp32" and experiment.dtype != "float32":
        raise ConfigError(
            f"found {experiment.precision} with dtype: {experiment.dtype}; remove one of the two", ("precision",)
        )
    return Precision(experiment.precision)


def _report_targets(loaded: Data, experiment: Experiment) -> None:
    """Report how the targets of the user's data were interpreted, and what `target` means for them."""
    name = experiment.data.name
    target = experiment.target
    has_classes = loaded.classes is not None
    if loaded.read_as is not None:
        loaded.read_as.report(name, target, classes=has_classes)
    elif isinstance(experiment.data, OwnCode) and not has_classes and target is not None and 0.5 <= target <= 1:
        warnings.warn(f"target: {target:g} is a test loss: {name} says that it has no classes", Notice, stacklevel=2)


def _list_batch_sizes(experiment: Experiment) -> tuple[int, ...]:
    batch_size = experiment.batch_size
    nodes = experiment.nodes
    sizes = batch_size if isinstance(batch_size, list) else [batch_size] * nodes
    if len(sizes) != nodes:
        raise ConfigError(f"found {len(sizes)} sizes; required: one for each of {nodes} nodes", ("batch_size",))
    return tuple(sizes)


def _report_small_nodes(shards: tuple[Tensor, ...], sizes: tuple[int, ...], samples: int) -> None:
    """Warn if most nodes have fewer samples than a batch, unless batches are meant to hold all samples."""
    counts = [len(shard) for shard, size in zip(shards, sizes, strict=True) if len(shard) < size < samples]
    if 2 * len(counts) > len(shards):
        text = f"{len(counts)} of {len(shards)} nodes hold fewer samples than batch_size (the fewest: {min(counts)})"
        warnings.warn(f"{text}; each of their batches contains all their samples", Notice, stacklevel=2)
