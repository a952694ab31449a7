"""Read arrays from .npz files, under the names that people and data sets give them. Pickled objects are refused."""

import re
import zipfile
import zlib
from collections.abc import Mapping
from math import prod
from pathlib import Path

import numpy as np
from numpy.lib import format as npy

from decentral.data.data_files import check_size, read_up_to, unreadable_error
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
    """Read one array, and check the number of its bytes before allocating an array of its size."""
    try:
        with zipfile.ZipFile(path) as archive, archive.open(f"{name}.npy") as file:
            version = npy.read_magic(file)
            read_header = npy.read_array_header_1_0 if version == (1, 0) else npy.read_array_header_2_0
            shape, by_columns, dtype = read_header(file)
            if dtype.hasobject:
                raise ConfigError(
                    f"{path}: {name} holds Python objects, which are pickled and could run code; save it as numbers or "
                    f"text, such as np.array(list({name}))"
                )
            content = read_up_to(file, prod(shape) * dtype.itemsize + 1)
    except (zipfile.BadZipFile, OSError, EOFError, ValueError, zlib.error) as error:
        raise unreadable_error(path, error) from error
    if dtype.kind not in "biufU" or not shape or not shape[0]:
        raise ConfigError(f"{path}: {name} has shape {shape} and type {dtype}; expected numbers for each sample")
    if len(content) != prod(shape) * dtype.itemsize:
        raise ConfigError(f"{path}: {name} of shape {shape} is not complete; save the file again")
    array = np.frombuffer(content, dtype).reshape(shape, order="F" if by_columns else "C")
    return array.astype(dtype.newbyteorder("="), copy=False)
