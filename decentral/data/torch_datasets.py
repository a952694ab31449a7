"""Build a Data from data sets of torch, whose samples are loaded when they are needed.

Test samples are kept in memory if they take up to MAX_TEST_BYTES, since they are used in each evaluation.
"""

from collections.abc import Sequence, Sized
from dataclasses import replace
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset, TensorDataset

from decentral.data.dataset import Data, build_data
from decentral.data.outputs import IGNORED
from decentral.data.sample_loader import Pair, SampleLoader, collate_pairs
from decentral.data.sample_types import SampleTypes
from decentral.data.stored_samples import Column, StoredColumn, StoredSamples
from decentral.data.streams import SampleStream
from decentral.data.targets import VOID, TargetKind, Targets, is_one_hot, read_targets
from decentral.errors import ConfigError

MAX_TEST_BYTES = 1 << 30
TARGET_ATTRIBUTES = ("targets", "labels", "_labels")
PROBES = 32
"""Samples that are loaded first, to know their shapes and types."""

MAX_PREVIEW = 1024
"""Samples of a stream that are kept in memory for all nodes together, to check the model and compare gradients."""


def are_datasets(found: Any) -> bool:
    """Return whether a user's function returned a pair of data sets."""
    return isinstance(found, tuple | list) and len(found) == 2 and all(map(_is_dataset, found))


def _is_dataset(value: Any) -> bool:
    is_array = isinstance(value, Tensor | np.ndarray | Sequence) or hasattr(value, "to_numpy")
    return not is_array and (hasattr(value, "__getitem__") or hasattr(value, "__iter__"))


def find_tensors(dataset: Any) -> tuple[Tensor, Tensor] | None:
    """Return inputs and targets of a data set that only holds tensors, or of a part of it; else None."""
    if type(dataset) is TensorDataset and len(dataset.tensors) == 2:
        return dataset.tensors[0], dataset.tensors[1]
    if type(dataset) is Subset and (found := find_tensors(dataset.dataset)):
        indices = torch.as_tensor(dataset.indices, device="cpu")
        return found[0][indices], found[1][indices]
    return None


def measure_overlap(train: Any, test: Any) -> float:
    """Return the share of the test samples that are training samples, if both are parts of one data set; else 0."""
    if _is_iterable(train) or _is_iterable(test):
        return 0.0
    (whole, trained), (other, tested) = _find_whole(train), _find_whole(test)
    return float(np.isin(tested, trained).mean()) if whole is other and len(tested) else 0.0


def _find_whole(dataset: Any) -> tuple[Any, np.ndarray]:
    """Return the data set of which a map-style one is a part, and the indices of that part."""
    if not isinstance(dataset, Subset):
        return dataset, np.arange(len(dataset))
    whole, indices = _find_whole(dataset.dataset)
    return whole, indices[np.asarray(dataset.indices, np.int64)]


def build_dataset_data(
    found: Sequence[Any], name: str, nodes: int, seed: int, dtype: torch.dtype, kind: TargetKind | None, workers: int
) -> Data:
    """Build a Data from data sets for training and testing.

    Args:
        found: two data sets of torch, map-style or iterable, whose samples are (input, target).
        name: name of the data, for errors.
        nodes: number of nodes, which share an iterable data set.
        seed: the run's seed, which determines the order of an iterable data set.
        dtype: type of floating inputs and targets.
        kind: kind of the targets; inferred if None.
        workers: number of processes that load samples.

    Raises:
        ConfigError: samples cannot be loaded, do not fit together, or have classes of unknown number.
    """
    if any(isinstance(each, DataLoader) for each in found):
        raise ConfigError(f"{name} returned a DataLoader; return its data set: each node forms its own minibatches")
    loader = SampleLoader(found, workers, name)
    if is_stream := _is_iterable(found[0]):
        if workers:
            raise ConfigError(
                f"found {workers}, but {name} returned an iterable data set, which each node reads in order; remove "
                "workers, or return a map-style one",
                ("workers",),
            )
        pair = _preview(found[0], name, nodes, seed)
        known = None
    else:
        pair, known = _probe(found[0], loader, name)
    reading = _read_kind(found, pair[1], known, kind, dtype, name)
    types = SampleTypes(dtype, reading.classes is not None, is_one_hot(pair[1]))
    inputs, targets = types.convert(pair)
    test_inputs, test_targets = _load_test_set(found[1], loader, types, name, seed)
    for part, first, second in (("inputs", inputs, test_inputs), ("targets", targets, test_targets)):
        if first.shape[1:] != second.shape[1:]:
            shapes = f"{tuple(first.shape[1:])} and those for testing {tuple(second.shape[1:])}"
            raise ConfigError(f"{name}: {part} for training have shape {shapes}; both must have the same shape")
    data = build_data(inputs, test_inputs, reading, _find_class_names(found[0], reading.classes))
    data = replace(data, train_targets=targets, test_targets=test_targets, ignored=_choose_ignored(reading, targets))
    if is_stream:
        shards = tuple(torch.arange(node, len(inputs), nodes, device="cpu") for node in range(nodes))
        return replace(data, shards=shards, stream=SampleStream(found[0], name, types))
    samples = StoredSamples(loader, 0, torch.arange(len(found[0]), device="cpu"), types)
    stored_inputs, stored_targets = _describe_columns(samples, (inputs, targets))
    if known is not None:
        return replace(data, train_inputs=stored_inputs, train_targets=types.convert((known, known))[1])
    return replace(data, train_inputs=stored_inputs, train_targets=stored_targets)


def _is_iterable(dataset: Any) -> bool:
    return isinstance(dataset, IterableDataset) or not (hasattr(dataset, "__getitem__") and hasattr(dataset, "__len__"))


def _preview(dataset: Any, name: str, nodes: int, seed: int) -> Pair:
    """Read the first samples of a stream, equally many for each node."""
    stream = SampleStream(dataset, name, SampleTypes(torch.float32))
    count = nodes * max(2, min(64, MAX_PREVIEW // nodes))
    samples = list(islice(stream.read(seed, 0), count))
    if len(samples) < nodes:
        raise ConfigError(f"{name}: found {len(samples)} samples in its iterable data set; expected one for each node")
    return collate_pairs(samples, name)


def _probe(dataset: Any, loader: SampleLoader, name: str) -> tuple[Pair, Tensor | None]:
    """Load some samples, and return them with the targets of all, if these are known without loading."""
    if not len(dataset):
        raise ConfigError(f"{name}: its training data set has no samples")
    indices = torch.linspace(0, len(dataset) - 1, min(PROBES, len(dataset)), device="cpu").long()
    pair, known = loader.request(0, indices, 0)(), find_targets(dataset)
    # A transform may change targets, which the attribute does not show.
    if known is None or known.shape[1:] != pair[1].shape[1:] or not torch.equal(known[indices], pair[1].to(known)):
        return pair, None
    return pair, known


def find_targets(dataset: Any) -> Tensor | None:
    """Return the targets `(N, ...)` of a map-style data set if it has them beside its samples; else None."""
    if isinstance(dataset, Subset):
        targets = find_targets(dataset.dataset)
        return None if targets is None else targets[torch.as_tensor(dataset.indices, device="cpu")]
    if isinstance(dataset, ConcatDataset):
        parts = [find_targets(part) for part in dataset.datasets]
        return None if any(part is None for part in parts) else torch.cat([part for part in parts if part is not None])
    if isinstance(dataset, TensorDataset):
        return dataset.tensors[-1]
    values = next((value for key in TARGET_ATTRIBUTES if (value := getattr(dataset, key, None)) is not None), None)
    transform = getattr(dataset, "target_transform", None)
    try:
        if callable(transform) and values is not None:
            values = [transform(value) for value in values]
        targets = torch.as_tensor(np.asarray(values) if not isinstance(values, Tensor) else values, device="cpu")
    except Exception:  # text, lists of different lengths, or a transform of other things  # noqa: BLE001
        return None
    return targets if targets.ndim and len(targets) == len(dataset) else None


def _read_kind(
    found: Sequence[Any], probes: Tensor, known: Tensor | None, kind: TargetKind | None, dtype: torch.dtype, name: str
) -> Targets:
    """Read the targets as classes or numbers; the number of classes comes from all targets, or from the data set."""
    sample = _widen(probes if known is None else known)
    test = None if known is None or _is_iterable(found[1]) else find_targets(found[1])
    try:
        reading = read_targets(sample, sample if test is None else _widen(test), kind, dtype)
    except ValueError as error:
        raise ConfigError(f"found classes, but {name} returned {error}", ("targets",)) from error
    if reading.classes is None or is_one_hot(probes):
        return reading
    declared = _count_classes(found[0])
    if declared is None and known is None:
        raise ConfigError(
            f"{name}: its classes are not known without loading every sample; give the data set an attribute `targets` "
            "with the targets of all samples, or `classes` with the list of classes"
        )
    classes = max(declared or 0, reading.classes if known is not None else 0)
    doubt = None if declared else reading.reading.doubt
    described = replace(reading.reading, description=f"{classes} classes", doubt=doubt)
    return reading._replace(classes=classes, reading=described)


def _choose_ignored(reading: Targets, probes: Tensor) -> int:
    """Return the class that marks targets to leave out; in images it may be missing from the first samples."""
    may_have_void = probes.ndim >= 3 and reading.classes is not None and reading.classes < VOID
    return VOID if may_have_void and not bool((probes == IGNORED).any()) else reading.ignored


def _widen(targets: Tensor) -> Tensor:
    return targets if targets.is_floating_point() else targets.long()


def _count_classes(dataset: Any) -> int | None:
    """Return the number of classes that a data set declares, as those of torchvision do."""
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    declared: Sized | int | None = getattr(dataset, "classes", getattr(dataset, "num_classes", None))
    return len(declared) if isinstance(declared, Sized) else declared


def _find_class_names(dataset: Any, count: int | None) -> list[str] | None:
    while isinstance(dataset, Subset):
        dataset = dataset.dataset
    names = getattr(dataset, "classes", None)
    return list(map(str, names)) if isinstance(names, list | tuple) and len(names) == count else None


def _load_test_set(
    dataset: Any, loader: SampleLoader, types: SampleTypes, name: str, seed: int
) -> tuple[Column, Column]:
    """Load all test samples if they fit into MAX_TEST_BYTES."""
    if _is_iterable(dataset):
        return _read_test_stream(SampleStream(dataset, name, types), seed)
    if not len(dataset):
        raise ConfigError(f"{name}: its test data set has no samples")
    samples = StoredSamples(loader, 1, torch.arange(len(dataset), device="cpu"), types)
    first = samples.request(torch.arange(1, device="cpu"), 0)()
    if sum(part.nbytes for part in first) * len(dataset) > MAX_TEST_BYTES:
        return _describe_columns(samples, first)
    inputs, targets = zip(*samples.load_in_parts(), strict=True)
    return torch.cat(inputs), torch.cat(targets)


def _read_test_stream(stream: SampleStream, seed: int) -> tuple[Tensor, Tensor]:
    parts, size, samples = [], 0, stream.read(seed, 0)
    while part := list(islice(samples, PROBES)):
        parts.append(stream.build_pair(part))
        size += sum(tensor.nbytes for tensor in parts[-1])
        if size > MAX_TEST_BYTES:
            raise ConfigError(
                f"{stream.name}: its iterable test data set is larger than {MAX_TEST_BYTES >> 30} GiB; return a "
                "subset of it, or a map-style one"
            )
    if not parts:
        raise ConfigError(f"{stream.name}: its test data set has no samples")
    inputs, targets = zip(*parts, strict=True)
    return torch.cat(inputs), torch.cat(targets)


def _describe_columns(samples: StoredSamples, example: Pair) -> tuple[StoredColumn, StoredColumn]:
    """Return the columns of stored samples, which have the shapes and types of an example."""
    inputs, targets = (
        StoredColumn(samples, position, tuple(part.shape[1:]), part.dtype) for position, part in enumerate(example)
    )
    return inputs, targets
