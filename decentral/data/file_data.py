"""Load the data of an experiment that names a file or a folder."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from decentral import config
from decentral.config.data import TABLE_SUFFIXES, TEST_FRACTION
from decentral.config.text_spellings import DECIMAL_SIGNS
from decentral.data.data_files import describe_content, digest_files, list_files, resolve_path
from decentral.data.dataset import Data
from decentral.data.raw_images import standardize_images
from decentral.data.readers.array_archives import read_array_archive
from decentral.data.readers.arrow_tables import (
    is_saved_dataset,
    limit_memory,
    list_parts,
    read_parquet,
    read_saved_dataset,
)
from decentral.data.readers.libsvm import is_libsvm
from decentral.data.readers.picture_folders import ClassFolders, find_classes, read_picture_folder
from decentral.data.readers.text_tables import Expected, read_text_table
from decentral.data.spellings import choose_spellings
from decentral.data.table import Table, is_text
from decentral.data.table_data import build_table_data
from decentral.data.targets import TargetKind
from decentral.errors import ConfigError

READ = f"a table or arrays ({', '.join(TABLE_SUFFIXES)})"
READ_FOLDERS = (
    "a folder of images for each class, or the folders train and test with such folders, or the parts of a Parquet "
    "table, or what save_to_disk wrote"
)

SIGNS = {"-images": "mnist", "data_batch_1": "cifar10", "cifar-10-": "cifar10", "cifar-100-": "cifar100"}
"""Parts of the names of files that other sections read."""


def load_table_file(
    section: config.TableFile,
    *,
    folder: Path,
    dtype: torch.dtype,
    targets: TargetKind | None,
    origin: str | int | None,
    **_: Any,
) -> Data:
    """Load a table or arrays from a file.

    Raises:
        ConfigError: the file cannot be read, or lacks what is needed.
        MissingEnvironmentError: it does not fit in memory, or has pictures and Pillow is missing.
    """
    train, test, label, paths = read_tables(section, folder)
    with limit_memory(paths[0]):
        data = build_table_data(train, test, label, section, dtype, targets, origin)
    return replace(data, versions={file.name: digest_files(list_parts(file)) for file in paths})


def read_tables(section: config.TableFile, folder: Path) -> tuple[Table, Table | None, str | int | None, list[Path]]:
    """Return what `read_table_file` does for the files of a section, and their paths."""
    path = find_table_file(resolve_path(folder, section.name))
    _refuse_libsvm(section.name, path)
    decimal = DECIMAL_SIGNS.get(section.decimal)
    read = partial(read_table_file, size=section.size, encoding=section.encoding, decimal=decimal)
    train, test, label = read(path, section.label)
    paths = [path]
    if section.test is not None:
        if test is not None:
            raise ConfigError(f"{path.name} has test samples of its own; remove test", (*section.path, "test"))
        paths.append(find_table_file(resolve_path(folder, section.test)))
        test = read(paths[1], label, expected=_expect_like(train))[0]
    if test is not None and section.test_fraction != TEST_FRACTION:  # a run's record has the default too
        raise ConfigError("found test samples of their own; remove test_fraction", (*section.path, "test_fraction"))
    return train, test, label, paths


def load_folder(
    section: config.DataFolder, *, folder: Path, dtype: torch.dtype, targets: TargetKind | None, **_: Any
) -> Data:
    """Load pictures, the parts of a Parquet table, or a data set that Hugging Face's save_to_disk wrote, from a folder.

    Raises:
        ConfigError: there is nothing of the kind in it, or a file is damaged.
        MissingEnvironmentError: Pillow is missing.
    """
    path = resolve_path(folder, section.name)
    if path.is_file():
        _refuse_libsvm(section.name, path)
        raise ConfigError(f"{path}: found an unsupported kind of file; supported are {READ}, and {READ_FOLDERS}")
    if not path.is_dir():
        raise ConfigError(f"{path}: no such file or folder; expected {READ}, or {READ_FOLDERS}")
    if is_saved_dataset(path):
        (train, test), files = read_saved_dataset(path, section.size), sorted(path.rglob("*.arrow"))
    elif (classes := find_classes(path)) is not None:
        _refuse_column_options(section, targets)
        classes = _apply_spellings(classes, section)
        return standardize_images(read_picture_folder(classes, section.size, section.test_fraction), dtype)
    elif _is_one_table(path):
        train, test, files = read_parquet(path, section.size), None, list_parts(path)
    else:
        raise ConfigError(f"{path}: found {describe_content(path)}; {_suggest(section.name, path)}")
    with limit_memory(path):
        data = build_table_data(train, test, section.label, section, dtype, targets)
    return replace(data, versions={path.name: digest_files(files)})


def _apply_spellings(found: ClassFolders, section: config.DataFolder) -> ClassFolders:
    """Return the pictures with the section's `spellings` applied to the names of their classes."""
    spellings = choose_spellings([*found.train, *(found.test or ())], "the names of its folders", section)

    def merge(classes: Mapping[str, Sequence[Path]]) -> dict[str, list[Path]]:
        merged: dict[str, list[Path]] = {}
        for name, paths in classes.items():
            merged.setdefault(spellings.get(name, name), []).extend(paths)
        return merged

    return found._replace(train=merge(found.train), test=found.test and merge(found.test))


def _refuse_libsvm(name: str, path: Path) -> None:
    if path.is_file() and is_libsvm(path):
        raise ConfigError(f"{path}: found the format of LIBSVM; to read it, write data: {{name: libsvm, file: {name}}}")


def _refuse_column_options(section: config.DataFolder, targets: TargetKind | None) -> None:
    options = {key: getattr(section, key) for key in ("label", "exclude", "include", "missing")}
    for key, value in (options | {"targets": targets}).items():
        if value not in (None, [], "classes"):
            at = (key,) if key == "targets" else (*section.path, key)
            raise ConfigError(f"found {value}, but the folders of the images are their classes; remove {key}", at)


def _suggest(name: str, path: Path) -> str:
    """Return what to write for a folder that another section reads, or what is read."""
    names = {file.name.lower() for file in list_files(path)}
    for sign, kind in SIGNS.items():
        if any(sign in each for each in names):
            return f"to read {kind}, write data: {{name: {kind}, root: {name}}}"
    entries = sorted(entry.name for entry in path.iterdir())
    tables = [entry for entry in entries if entry.lower().removesuffix(".gz").endswith(TABLE_SUFFIXES)]
    if tables:
        train = next((each for each in tables if "train" in each.lower()), tables[0])
        return f"name one of the files, such as {Path(name) / train}"
    return f"expected {READ_FOLDERS}"


def _is_one_table(folder: Path) -> bool:
    """Return whether a folder holds the parts of one Parquet table, and not a table for each of training and test."""
    names = [part.relative_to(folder).as_posix().lower() for part in list_parts(folder)]
    splits = {tuple(re.findall(r"train|test|val", re.sub(r"[^/]*=[^/]*/", "", name))) for name in names}
    return len(splits) == 1


def find_table_file(path: Path) -> Path:
    """Return the file or the folder of parts at a path; or the file of that name in it, as some archives have it.

    Raises:
        ConfigError: there is none of these.
    """
    inner = path / path.name
    if inner.is_file():
        return inner
    if not path.is_file() and not (path.is_dir() and _is_one_table(path)):
        what = f"found a folder with {describe_content(path)}" if path.is_dir() else "no such file"
        raise ConfigError(f"{path}: {what}; expected {READ}")
    return path


def read_table_file(
    path: Path,
    label: str | int | None,
    size: int | None,
    encoding: str | None = None,
    expected: Expected | None = None,
    *,
    decimal: str | None = None,
) -> tuple[Table, Table | None, str | int | None]:
    """Return the tables for training and testing in a file, and the column with the targets, if it is known.

    Args:
        label, size, encoding: as in the section `data`.
        expected, decimal: see `read_text_table`.

    Raises:
        ConfigError: the file cannot be read.
    """
    suffix = ".parquet" if path.is_dir() else Path(path.name.lower().removesuffix(".gz")).suffix
    if suffix not in TABLE_SUFFIXES:
        raise ConfigError(f"{path}: found an unsupported kind of file; supported are {READ}")
    for key, value in (("encoding", encoding), ("decimal", decimal)):
        if value is not None and suffix in (".npz", ".parquet"):
            raise ConfigError(f"{path.name} is not a text file; remove {key}", ("data", key))
    if suffix == ".npz":
        return read_array_archive(path, label)
    if suffix == ".parquet":
        return read_parquet(path, size), None, label
    return read_text_table(path, encoding, expected, decimal=decimal), None, label


def _expect_like(train: Table) -> Expected | None:
    """Return what a table in a text file tells of the file with its test samples."""
    if train.dialect is None:
        return None
    texts = [name for name, values in train.columns.items() if is_text(values)]
    return Expected(list(train.columns) if train.has_names else (), texts, train.dialect)
