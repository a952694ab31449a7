"""The data `libsvm`: samples as the LIBSVM collection publishes them, unscaled and as a dense table."""

import os
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decentral import config
from decentral.config.data import TEST_FRACTION
from decentral.data.data_files import digest_files, resolve_path
from decentral.data.dataset import Data, build_data
from decentral.data.raw_images import draw_test_samples
from decentral.data.readers.libsvm import measure_libsvm, read_libsvm
from decentral.data.targets import FEW, TargetKind, TargetReading, Targets
from decentral.errors import ConfigError

COPIES = 3
"""How many times a simulation holds the samples while it deals them to the nodes."""

Labels = NDArray[np.float64]


def load_libsvm(
    section: config.LibSVM, *, folder: Path, dtype: torch.dtype, targets: TargetKind | None, **_: Any
) -> Data:
    """Load the files of a section.

    Raises:
        ConfigError: a file cannot be read, is too large, or has too few samples to hold out any.
        MissingEnvironmentError: scikit-learn is not installed.
    """
    if section.test is not None and section.test_fraction:
        raise ConfigError("found a test file too; remove test_fraction", (*section.path, "test_fraction"))
    paths = tuple(resolve_path(folder, name) for name in (section.file, section.test) if name is not None)
    for key, path in zip(("file", "test"), paths, strict=False):
        if not path.is_file():
            raise ConfigError(f"{path}: no such file; give the path of a file of LIBSVM", (*section.path, key))
    tables, versions = _read_files(paths, dtype, tuple(path.stat().st_mtime_ns for path in paths))
    inputs, labels = tables[0]
    test_inputs, test_labels = tables[-1]
    has_classes = targets == "classes" or (targets is None and _are_classes(labels))
    fraction = TEST_FRACTION if section.test_fraction is None else section.test_fraction
    if section.test is None and fraction:
        strata = np.unique(labels, return_inverse=True)[1] if has_classes else np.zeros(len(labels), dtype=np.int64)
        held_out = draw_test_samples(strata, fraction)
        if not held_out.any():
            found = f"{paths[0]}: found too few samples of each label to hold out any"
            remedy = "add `test`, or set `test_fraction: 0` to score on the training samples"
            raise ConfigError(f"{found}; {remedy}", section.path)
        test_inputs, test_labels = inputs[held_out], labels[held_out]
        inputs, labels = inputs[~held_out], labels[~held_out]
    if not has_classes:
        train, test = (torch.from_numpy(part).to(dtype) for part in (labels, test_labels))
        numbers = Targets(train, test, None, TargetReading("numbers to predict", targets is not None))
        return replace(build_data(inputs, test_inputs, numbers, None), versions=versions)
    values = np.union1d(labels, test_labels)
    train, test = (torch.from_numpy(np.searchsorted(values, part)) for part in (labels, test_labels))
    classes = Targets(train, test, len(values), TargetReading(f"{len(values)} classes", is_given=True))
    return replace(build_data(inputs, test_inputs, classes, [f"{value:g}" for value in values]), versions=versions)


def _are_classes(labels: Labels) -> bool:
    """Whether labels are whole numbers, of which there are few, or about equally many of each."""
    values, counts = np.unique(labels, return_counts=True)
    return bool((values % 1 == 0).all() and (len(values) <= FEW or 10 * counts.min() >= counts.mean() >= FEW))


@lru_cache(maxsize=1)  # a comparison needs them for each seed
def _read_files(
    paths: tuple[Path, ...], dtype: torch.dtype, _versions: tuple[int, ...]
) -> tuple[list[tuple[Tensor, Labels]], dict[str, str]]:
    """Return each file's inputs `(N, d)` and labels `(N,)`, with the features of all files, and their digests."""
    extents = [measure_libsvm(path) for path in paths]
    has_index_zero = any(extent.has_index_zero for extent in extents)
    columns = max(1, max(extent.last_index for extent in extents) + has_index_zero)
    _check_size(paths[0], sum(extent.rows for extent in extents), columns, dtype)
    tables = []
    for path, extent in zip(paths, extents, strict=True):
        inputs = torch.empty((extent.rows, columns), dtype=dtype, device="cpu")
        tables.append((inputs, read_libsvm(path, inputs.numpy(), has_index_zero=has_index_zero)))
    return tables, {path.name: digest_files([path]) for path in paths}


def _check_size(path: Path, rows: int, columns: int, dtype: torch.dtype) -> None:
    table_bytes = rows * columns * dtype.itemsize
    memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    if COPIES * table_bytes > memory_bytes:
        raise ConfigError(
            f"{path}: {rows:,} samples of {columns:,} features take {table_bytes / 1e9:,.1f} GB as a dense table; "
            f"required: at most {memory_bytes / COPIES / 1e9:,.1f} GB, a third of the memory; use fewer lines"
        )
