"""Distribution of the data: the samples of each node by class, and how far the nodes' data differ.

`decentral data` prints the distribution, and a run records it. With p_ic the share of class c among the targets of
node i, and p_c its share among the targets of all nodes:

    label distance     1/2 sum_c |p_ic - p_c|, the total variation distance: 0 for the overall mixture, at most 1
    effective classes  exp(-sum_c p_ic log p_ic): k if k classes are equally frequent
"""

import numpy as np
import torch
from numpy.typing import NDArray

from decentral.config import Experiment, Section
from decentral.data.stored_samples import StoredColumn
from decentral.experiment.results.comparison import Document
from decentral.experiment.scoring.diagnostics import compute_gradient, draw_fixed_sample, gradient_diversity
from decentral.experiment.tasks.task import Task
from decentral.interface.double_precision import squared_norm
from decentral.topology.stochastic_matrices import Floats


class NodeDataSummary(Document):
    """Data of one node."""

    samples: int
    counts: list[int] | None
    """Number of targets in each class; a sample may have several targets. null without classes, or if other
    processes hold local data."""
    label_distance: float | None
    """null if there are no classes, or if all targets of the node are ignored."""
    effective_classes: float | None
    origins: list[str] | None
    """Sources of the node's samples (topics, writers), most samples first; null if unknown."""
    view: str | None
    """How the node sees its samples; null if they are unchanged."""


class DataDistribution(Document):
    """Distribution of the data in a run: `data.json` of a run folder."""

    data: str
    partition: str
    """Partition of the experiment, with its options."""
    seed: int
    samples: int
    is_start: bool = False
    """Whether only the first samples are described, because the data set is a stream of unknown length."""
    test_samples: int
    classes: list[str] | None
    targets: str | None = None
    """How the targets of the user's own data were read; null if the data defines it, and in older documents."""
    versions: dict[str, str]
    """Versions that identify this edition of the data."""
    label_distance: float | None
    """Mean of the nodes' label distances."""
    size_ratio: float
    """Number of samples of the largest node divided by that of the smallest."""
    nodes: list[NodeDataSummary]


def compute_data_distribution(task: Task, experiment: Experiment) -> DataDistribution:
    """Compute the distribution of the data at the task's seed."""
    counts = _count_targets(task)
    nodes = [_summarize_node(task, node, counts) for node in range(len(task.shards))]
    distances = [node.label_distance for node in nodes if node.label_distance is not None]
    sizes = [node.samples for node in nodes]
    has_classes = counts is not None or (task.data.is_local and task.data.classes is not None)
    if task.data.is_local:
        partition = "local"
    elif task.data.shards is not None and task.data.stream is None:
        partition = "split by nature"
    else:
        partition = _format_partition(experiment.partition)
    return DataDistribution(
        data=experiment.data.name,
        partition=partition,
        seed=task.seed,
        samples=sum(sizes),
        is_start=task.data.stream is not None,
        test_samples=sum(len(site.test) for site in task.data.sites) or len(task.data.test_inputs),
        classes=list(task.data.class_names or map(str, range(task.data.classes or 0))) if has_classes else None,
        targets=task.data.read_as and task.data.read_as.description,
        versions=dict(task.data.versions),
        label_distance=sum(distances) / len(distances) if distances else None,
        size_ratio=max(sizes) / min(sizes),
        nodes=nodes,
    )


def _format_partition(section: Section | None) -> str:
    """Format a partition, such as `dirichlet(alpha=0.1, min_samples=2)`."""
    if section is None:
        return "iid"
    fields = section.model_dump(exclude_none=True)
    name = fields.pop("name")
    options = ", ".join(
        f"{key}={value}" if isinstance(value, str) else f"{key}={value:g}" for key, value in fields.items()
    )
    return f"{name}({options})" if options else name


def _count_targets(task: Task) -> NDArray[np.int64] | None:
    """Count the targets that are not ignored, `(nodes, classes)`; None without classes or without all targets."""
    classes = task.data.classes
    ignored = task.data.ignored
    targets = task.data.train_targets
    if classes is None or isinstance(targets, StoredColumn) or len(task.held_nodes) < len(task.shards):
        return None
    node_labels = [targets[shard] for shard in task.shards]
    rows = [torch.bincount(labels[labels != ignored], minlength=classes) for labels in node_labels]
    counts: NDArray[np.int64] = torch.stack(rows).numpy()
    return counts


def _summarize_node(task: Task, node: int, counts: NDArray[np.int64] | None) -> NodeDataSummary:
    return NodeDataSummary(
        samples=len(task.shards[node]),
        counts=None if counts is None else counts[node].tolist(),
        label_distance=label_distance(counts)[node] if counts is not None and counts[node].any() else None,
        effective_classes=effective_classes(counts)[node] if counts is not None and counts[node].any() else None,
        origins=_list_origins(task, node),
        view=None if task.shift is None else task.shift.describe(node),
    )


def _list_origins(task: Task, node: int) -> list[str] | None:
    origins = task.data.origins
    names = task.data.origin_names
    if origins is None:
        return None
    values, sizes = origins[task.shards[node]].unique(return_counts=True)  # type: ignore[no-untyped-call]
    ordered = values[sizes.argsort(descending=True, stable=True)].tolist()
    return [names[value] if names else str(value) for value in ordered]


def compute_shares(counts: NDArray[np.int64] | Floats) -> Floats:
    """Divide each row of `counts` by its sum; a row of zeros (a node whose targets are all ignored) stays zero."""
    shares: Floats = counts / counts.sum(axis=1, keepdims=True).clip(1)
    return shares


def label_distance(counts: NDArray[np.int64]) -> list[float]:
    """Compute each node's label distance from `counts: (nodes, classes)`."""
    shares = compute_shares(counts)
    overall = counts.sum(axis=0) / counts.sum()
    distances: list[float] = (np.abs(shares - overall).sum(axis=1) / 2).tolist()
    return distances


def effective_classes(counts: NDArray[np.int64]) -> list[float]:
    """Compute each node's effective number of classes from `counts: (nodes, classes)`."""
    shares = compute_shares(counts)
    logarithms = np.log(shares, where=shares > 0, out=np.zeros_like(shares))
    effective: list[float] = np.exp(-(shares * logarithms).sum(axis=1)).tolist()
    return effective


def compute_initial_heterogeneity(task: Task) -> tuple[float, float | None]:
    """Compute heterogeneity zeta^2 and gradient diversity of the nodes at the common initial model."""
    module = task.build_module()
    gradients = [
        compute_gradient(module, task.data.loss, *draw_fixed_sample(task, node), task.pass_size)
        for node in range(len(task.shards))
    ]
    mean = torch.stack(gradients).mean(dim=0)
    heterogeneity = sum(squared_norm(gradient - mean) for gradient in gradients) / len(gradients)
    return heterogeneity, gradient_diversity(heterogeneity, squared_norm(mean))
