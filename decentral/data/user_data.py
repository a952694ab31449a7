"""Load the data of a user's own function, and check it."""

import warnings
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral import config
from decentral.config.user_code import call_user_function, import_function, validate_options
from decentral.data.dataset import Data, build_data
from decentral.data.mapping_samples import InputFormat
from decentral.data.outputs import IGNORED
from decentral.data.spellings import group_spellings, list_spellings
from decentral.data.targets import VOID, TargetKind, find_ignored, read_targets
from decentral.data.torch_datasets import are_datasets, build_dataset_data, find_tensors, measure_overlap
from decentral.errors import ConfigError, Notice

PARTS = ("train_inputs", "train_targets", "test_inputs", "test_targets")


def load_user_data(
    section: config.OwnCode,
    *,
    nodes: int,
    seed: int,
    folder: Path,
    dtype: torch.dtype,
    targets: TargetKind | None,
    workers: int,
    **_: Any,
) -> Data:
    """Call the user's function, which `section` names, and convert its result to a Data.

    The other arguments are those of `load_data`; `nodes` must match the number of shards.

    Raises:
        ConfigError: the function fails, or does not return samples that match each other.
    """
    function = import_function(section.name, folder, section.path)
    options = validate_options(function, section.options, section.path)
    found = call_user_function(function, options=options, at=section.path)
    if are_datasets(found) and (input_format := InputFormat.of(found[0], section.name)) is not None:
        packed = [input_format.pack_dataset(part) for part in found]
        data = build_dataset_data(packed, section.name, nodes, seed, dtype, targets, workers)
        return replace(data, input_format=input_format, overlap=measure_overlap(*found))
    if are_datasets(found):
        tensors = [find_tensors(part) for part in found]
        if None in tensors or workers:
            data = build_dataset_data(found, section.name, nodes, seed, dtype, targets, workers)
            return replace(data, overlap=measure_overlap(*found))
        found = tuple(tensor for pair in tensors if pair is not None for tensor in pair)
    parts = [getattr(found, part) for part in PARTS] if isinstance(found, Data) else found
    if not (isinstance(parts, tuple | list) and len(parts) == len(PARTS)):
        count = f" of {len(parts)}" if isinstance(parts, tuple | list) else ""
        required = f"it must return the tuple ({', '.join(PARTS)}), two torch data sets, or a decentral Data"
        raise _data_error(section, f"returned {type(found).__name__}{count}; {required}")
    if isinstance(found, Data):
        data = _convert_data(section, found, dtype, targets)
    else:
        data = _build_data(section, parts, dtype, targets)
    for fault in _find_faults(data, nodes):
        raise _data_error(section, fault)
    return data


def _convert_data(section: config.OwnCode, found: Data, dtype: torch.dtype, kind: TargetKind | None) -> Data:
    """Return the user's Data with tensors of the right types; its `classes` determines the kind of its targets."""
    if kind is not None and kind != (own := "numbers" if found.classes is None else "classes"):
        raise ConfigError(
            f"found {kind}, but {section.name} returned a decentral Data with classes={found.classes}, which means "
            f"{own}; remove targets, or change classes there",
            ("targets",),
        )
    x, y, test_x, test_y = (_to_tensor(section, part, getattr(found, part), dtype) for part in PARTS)
    optimum = None if found.optimum is None else _to_tensor(section, "optimum", found.optimum, dtype)
    data = replace(found, train_inputs=x, train_targets=y, test_inputs=test_x, test_targets=test_y, optimum=optimum)
    if found.ignored != IGNORED or found.classes is None or found.classes > VOID:
        return data
    if (ignored := find_ignored(y, test_y)) != IGNORED:
        text = f"targets {ignored} of {section.name} are ignored, as is usual for pixels without a class"
        warnings.warn(text, Notice, stacklevel=2)
    return replace(data, ignored=ignored)


def _build_data(section: config.OwnCode, parts: Sequence[Any], dtype: torch.dtype, kind: TargetKind | None) -> Data:
    """Build a Data with the loss for this kind of targets."""
    x, y, test_x, test_y = (part.to_numpy() if hasattr(part, "to_numpy") else part for part in parts)  # pandas objects
    names = None
    if kind != "numbers" and _is_text(y) and _is_text(test_y):
        names = np.unique(np.concatenate([y, test_y]).astype(str)).tolist()
        if (groups := group_spellings(names)) and not section.predates_checks:
            remedy = "spell them alike if they mean the same, or else return class numbers"
            raise _data_error(section, f"returned the classes {list_spellings(groups)}; {remedy}")
        y, test_y = (np.searchsorted(names, part.astype(str)) for part in (y, test_y))
    x, y, test_x, test_y = (
        _to_tensor(section, part, value, dtype) for part, value in zip(PARTS, (x, y, test_x, test_y), strict=True)
    )
    if y.shape[1:] != test_y.shape[1:] and min(y.ndim, test_y.ndim) > 1:  # one-hot rows of different lengths
        raise _data_error(section, _describe_difference("targets", y, test_y))
    try:
        targets = read_targets(y, test_y, kind, dtype)
    except ValueError as error:
        raise ConfigError(f"found classes, but {section.name} returned {error}", ("targets",)) from error
    return build_data(x, test_x, targets, names)


def _is_text(value: Any) -> bool:
    """Return whether an array `(N,)` contains only text, such as names of classes."""
    if not isinstance(value, np.ndarray) or value.ndim != 1:
        return False
    return value.dtype.kind == "U" or (value.dtype == object and all(isinstance(item, str) for item in value))


def _to_tensor(section: config.OwnCode, part: str, value: Any, dtype: torch.dtype) -> Tensor:
    """Convert the user's tensor or array: floating-point numbers to `dtype`, other targets to int64."""
    if isinstance(value, np.ndarray) and value.dtype.kind in "fiub":
        value = torch.from_numpy(value.astype(value.dtype.newbyteorder("="), order="C"))
    if not isinstance(value, Tensor) or value.is_complex():
        kind = type(value).__name__ + (f" of {value.dtype}" if hasattr(value, "dtype") else "")
        raise _data_error(section, f"returned {part} as {kind}; it must be a tensor or NumPy array of real numbers")
    if value.ndim == 0 or value.numel() == 0:
        raise _data_error(section, f"returned {part} of shape {tuple(value.shape)}; it must hold at least one sample")
    if not value.is_floating_point():
        return value.long() if part.endswith("targets") else value
    tensor = value.detach().to(dtype)
    if not tensor.isfinite().all():
        raise _data_error(section, f"returned {part} with NaN or infinity in {dtype}; every number must be finite")
    return tensor


def _find_faults(data: Data, nodes: int) -> Iterator[str]:
    """Yield the errors in the user's data, of which the first is reported."""
    train, test = data.tensors[:2], data.tensors[2:]
    for part, (inputs, targets) in (("train", train), ("test", test)):
        if len(inputs) != len(targets):
            yield f"returned {len(inputs)} {part}_inputs and {len(targets)} {part}_targets; they must be equally many"
    for part, first, second in (("inputs", train[0], test[0]), ("targets", train[1], test[1])):
        if (first.dtype, first.shape[1:]) != (second.dtype, second.shape[1:]):
            yield _describe_difference(part, first, second)
    if data.classes is None and data.ignored != IGNORED:
        yield f"returned ignored={data.ignored} without classes; numbers to predict cannot be ignored: omit it"
    if data.classes is not None:
        yield from _class_faults(data, data.classes)
    if (origins := data.origins) is not None and (origins.shape != (len(train[0]),) or origins.is_floating_point()):
        yield f"returned origins {_describe_tensor(origins)}; required: one integer for each of {len(train[0])} samples"
    if data.shards is not None:
        yield from _shard_faults(data.shards, len(data.train_inputs), nodes)


def _class_faults(data: Data, classes: int) -> Iterator[str]:
    quantities = "" if data.read_as is None else "; if they are quantities, set targets: numbers"
    for part, targets in zip(("train", "test"), data.tensors[1::2], strict=True):
        # Rows of integers may be anything, but a `Data` says that they are classes, and pixels and tokens have classes.
        of_tokens = not data.train_inputs.dtype.is_floating_point and data.sample_shape == targets.shape[1:]
        if targets.is_floating_point() or (data.read_as is not None and targets.ndim == 2 and not of_tokens):
            yield f"returned targets {_describe_tensor(targets)}; classes must be one integer per sample{quantities}"
        counted = targets[targets != data.ignored]
        if not len(counted):
            yield f"returned {part}_targets that are all {data.ignored}, which is ignored; some must be classes"
        low, high = int(counted.min()), int(counted.max())
        if low < 0:
            yield f"returned target {low}; class targets must be 0 or more{quantities}"
        if high >= classes:
            remedy = "" if data.read_as else f"; if {high} marks what has no class, give the Data ignored={high}"
            yield f"returned target {high}; with {classes} classes the targets must lie in 0..{classes - 1}{remedy}"


def _shard_faults(shards: tuple[Tensor, ...], samples: int, nodes: int) -> Iterator[str]:
    if len(shards) != nodes:
        yield f"returned {len(shards)} shards; it must return one for each of the {nodes} nodes"
    for node, shard in enumerate(shards):
        if shard.dtype != torch.int64 or shard.ndim != 1 or len(shard) == 0:
            yield f"returned shard {node} {_describe_tensor(shard)}; it must be a list of int64 indices, not empty"
        if shard.min() < 0 or shard.max() >= samples:
            yield f"returned shard {node} with indices from {shard.min()} to {shard.max()} of {samples} samples"


def _describe_difference(part: str, train: Tensor, test: Tensor) -> str:
    found = f"train_{part} {_describe_tensor(train)} and test_{part} {_describe_tensor(test)}"
    return f"returned {found}; both must be of one kind"


def _describe_tensor(tensor: Tensor) -> str:
    return f"of {tensor.dtype} and shape {tuple(tensor.shape)}"


def _data_error(section: config.OwnCode, what: str) -> ConfigError:
    return ConfigError(f"{section.name} {what}", section.path)
