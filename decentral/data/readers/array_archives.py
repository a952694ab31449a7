"""Read arrays from .npz files, under the names that people and data sets give them. Pickled objects are refused."""

import re
import zipfile
import zlib
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from decentral.data.data_files import check_size, unreadable_error
from decentral.data.table import Array, Table
from decentral.errors import ConfigError

INPUTS = ("x", "data", "images", "imgs", "inputs", "features", "samples")
TARGETS = ("y", "labels", "label", "targets", "target", "classes", "class")
PARTS = {"train": ("train", "training"), "test": ("test", "testing"), "val": ("val", "valid", "validation")}


def read_array_archive(path: Path, label: str | int | None = None) -> tuple[Table, Table | None, str]:
    """Return tables of inputs and targets for training and, if there are any, for testing, and the targets' name.

    Args:
        path: a file that numpy.savez wrote.
        label: name of the array with the targets; found by its name if None.

    Raises:
        ConfigError: the file cannot be read, or its arrays have other names or lengths.
    """
    names = _list_arrays(path)
    parts = _pair_arrays(names, label)
    train, test = parts.pop("train", parts.pop("", None)), parts.pop("test", parts.pop("val", None))
    if train is None:
        raise ConfigError(
            f"{path}: found {', '.join(names) or 'no arrays'}; expected x_train, y_train, x_test and y_test, or X and y"
            + ("" if label is None else f", or an array {label}")
        )
    used = {*train, *(test or ())}
    notes = tuple(name for name in names if name not in used)
    tested = None if test is None else _read_pair(path, *test)
    if tested is not None:  # under the names of the training samples
        tested = Table(dict(zip(train, tested.columns.values(), strict=True)), len(tested))
    return _read_pair(path, *train, notes), tested, train[1]


def _list_arrays(path: Path) -> list[str]:
    try:
        with zipfile.ZipFile(path) as archive:
            members = [member for member in archive.infolist() if member.filename.endswith(".npy")]
    except (zipfile.BadZipFile, OSError) as error:
        raise unreadable_error(path, error) from error
    check_size(path, sum(member.file_size for member in members))
    return [member.filename.removesuffix(".npy") for member in members]


def _pair_arrays(names: list[str], label: str | int | None) -> dict[str, tuple[str, str]]:
    """Return the names of inputs and targets by part: train, test, val, or an empty text for all samples."""
    found: dict[str, dict[str, str]] = {}
    for name in names:
        words = [word for word in re.split(r"[\W_]+", re.sub(r"([a-z])([A-Z])", r"\1_\2", name).lower()) if word]
        part = next((part for part, others in PARTS.items() if {*words} & {*others}), "")
        rest = [word for word in words if not part or word not in PARTS[part]]
        is_label = name == label or (label is None and rest[-1:] and rest[-1] in TARGETS)
        if is_label or (rest[-1:] and rest[-1] in INPUTS):
            found.setdefault(part, {}).setdefault("targets" if is_label else "inputs", name)
    return {part: (pair["inputs"], pair["targets"]) for part, pair in found.items() if len(pair) == 2}


def _read_pair(path: Path, inputs: str, targets: str, notes: tuple[str, ...] = ()) -> Table:
    columns: Mapping[str, Array] = {name: _read_array(path, name) for name in (inputs, targets)}
    if len(columns[inputs]) != len(columns[targets]):
        raise ConfigError(
            f"{path}: {inputs} has {len(columns[inputs])} samples and {targets} {len(columns[targets])}; "
            "they must be equally many"
        )
    return Table(columns, len(columns[inputs]), notes=notes)


def _read_array(path: Path, name: str) -> Array:
    try:
        with np.load(path) as archive:  # which refuses pickles
            array: Array = archive[name]
    except (zipfile.BadZipFile, OSError, EOFError, zlib.error) as error:
        raise unreadable_error(path, error) from error
    except ValueError as error:
        raise ConfigError(
            f"{path}: {name} is damaged or holds Python objects, which are pickled and could run code; save it as "
            f"numbers or text, such as np.array(list({name}))"
        ) from error
    except MemoryError as error:  # the file's size is checked, so its header may be wrong
        raise ConfigError(f"{path}: {name} is damaged, or does not fit in memory ({error})") from None
    if array.dtype.kind not in "biufU" or not array.shape or not len(array):
        problem = f"{name} has shape {array.shape} and type {array.dtype}"
        raise ConfigError(f"{path}: {problem}; expected numbers for each sample")
    return array.astype(array.dtype.newbyteorder("="), copy=False)
