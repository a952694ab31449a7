"""Read CIFAR-10 and CIFAR-100: the python version, which holds pickles, and the binary version, packed or not."""

import re
import tarfile
import warnings
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from decentral.data.data_files import (
    describe_content,
    digest_files,
    list_files,
    read_up_to,
    read_whole,
    unreadable_error,
)
from decentral.data.raw_images import RawImages
from decentral.data.readers.pickled_arrays import read_pickled_data
from decentral.errors import ConfigError, Notice

PIXELS = 3 * 32 * 32
"""The red, green and blue planes, row by row."""

MAX_MEMBER_BYTES = 1 << 30
"""Maximum size of a file in an archive; the largest has 186 million bytes."""

Bytes = NDArray[np.uint8]


@dataclass(frozen=True)
class CifarSet:
    """The files of one of the data sets, and its labels. The binary version's names end in `.bin`."""

    title: str
    train: tuple[str, ...]
    test: str
    classes: int
    label_key: str  # of the python version
    label_position: int  # in a record of the binary version, before its pixels
    label_bytes: int
    names_file: str  # of the python version
    names_key: str
    binary_names_file: str

    @property
    def parts(self) -> tuple[str, ...]:
        return (*self.train, self.test)


CIFAR10 = CifarSet(
    "CIFAR-10",
    tuple(f"data_batch_{number}" for number in range(1, 6)),
    "test_batch",
    10,
    "labels",
    0,
    1,
    "batches.meta",
    "label_names",
    "batches.meta.txt",
)
CIFAR100 = {
    kind: CifarSet(
        "CIFAR-100",
        ("train",),
        "test",
        classes,
        f"{kind}_labels",
        position,
        2,
        "meta",
        f"{kind}_label_names",
        f"{kind}_label_names.txt",
    )
    for kind, classes, position in (("fine", 100, 1), ("coarse", 20, 0))
}


@dataclass(frozen=True)
class _Version:
    """One version of the data set that was found."""

    where: Path  # a folder or an archive
    is_binary: bool
    read: Callable[[str], bytes | None]  # content of a file by name; None if there is none

    def name(self, part: str) -> str:
        return f"{part}.bin" if self.is_binary else part


def read_cifar(root: Path, kind: CifarSet) -> RawImages:
    """Read a data set from the folder with its files, a folder above it, or its archive.

    Raises:
        ConfigError: there are no such files, or one is missing or damaged.
    """
    version = _choose_version(root, kind)
    train = [_read_batch(version, name, kind) for name in kind.train]
    images, labels = (torch.cat(tensors) for tensors in zip(*train, strict=True))
    test_images, test_labels = _read_batch(version, kind.test, kind)
    files = [version.where] if version.where.is_file() else [version.where / version.name(n) for n in kind.parts]
    names, versions = _read_class_names(version, kind), {version.where.name: digest_files(files)}
    return RawImages(images, labels, test_images, test_labels, kind.classes, names, versions)


def _choose_version(root: Path, kind: CifarSet) -> _Version:
    """Return the version to read, and report if there are others; archives count only if nothing is unpacked."""
    if root.is_file():
        return _open_archive(root, kind)
    files = list_files(root)
    found = [
        _Version(path.parent, path.name.endswith(".bin"), _reader(path.parent))
        for path in files
        if path.name in (kind.train[0], f"{kind.train[0]}.bin") and _is_batch(path, kind)
    ]
    archive = re.compile(rf"{kind.title}-(python|binary)\.(tar(\.gz)?|tgz)", re.IGNORECASE)
    places = [version.where for version in found] or [path for path in files if archive.fullmatch(path.name)]
    if not places:
        raise ConfigError(
            f"{root}: found {describe_content(root)}; expected {kind.title}'s {kind.train[0]} ... {kind.test}, with or "
            f"without .bin, or {kind.title.lower()}-python.tar.gz"
        )
    if len(places) > 1:
        others = ", ".join(str(path.relative_to(root)) for path in places[1:])
        text = f"{kind.title} is read from {places[0]}; also found: {others}"
        warnings.warn(text, Notice, stacklevel=2)
    return found[0] if found else _open_archive(places[0], kind)


def _is_batch(path: Path, kind: CifarSet) -> bool:
    """Return whether a file is a batch: CIFAR-100's are called `train` and `test`, as many other files are."""
    return (path.parent / f"{kind.test}{path.suffix}").is_file() or len(kind.train) > 1


def _reader(folder: Path) -> Callable[[str], bytes | None]:
    return lambda name: read_whole(folder / name) if (folder / name).is_file() else None


def _open_archive(path: Path, kind: CifarSet) -> _Version:
    """Read the data set's files from a tar archive into memory; nothing is written to the disk."""
    wanted = {*kind.parts, *(f"{part}.bin" for part in kind.parts), kind.names_file, kind.binary_names_file}
    files: dict[str, bytes] = {}
    try:
        with tarfile.open(path) as archive:
            for member in archive:
                name = member.name.rpartition("/")[2]
                if name in wanted and member.isfile() and (file := archive.extractfile(member)):
                    if member.size > MAX_MEMBER_BYTES:
                        raise ConfigError(f"{path}: {name} declares {member.size:,} bytes; expected {kind.title}")
                    files[name] = bytes(read_up_to(file, member.size))
    except (tarfile.TarError, OSError, EOFError, zlib.error) as error:
        raise unreadable_error(path, error) from error
    if not {kind.train[0], f"{kind.train[0]}.bin"} & files.keys():
        raise ConfigError(f"{path}: found no {kind.train[0]} in it; expected an archive of {kind.title}")
    return _Version(path, f"{kind.train[0]}.bin" in files, files.get)


def _read_batch(version: _Version, part: str, kind: CifarSet) -> tuple[Tensor, Tensor]:
    """Read images `(N, 3, 32, 32)` uint8 and labels `(N,)` int64 from one file."""
    name = version.name(part)
    path = version.where / name
    content = version.read(name)
    if content is None:
        raise ConfigError(f"{path}: no such file; expected all of {', '.join(kind.parts)}: download the data set again")
    pixels, labels = (_split_records if version.is_binary else _unpickle_batch)(content, path, kind)
    if len(labels) != len(pixels):
        raise ConfigError(f"{path}: found {len(labels):,} labels for {len(pixels):,} images; download it again")
    if int(labels.min()) < 0 or int(labels.max()) >= kind.classes:
        wrong = labels.min() if labels.min() < 0 else labels.max()
        raise ConfigError(f"{path}: found label {wrong}; expected 0 to {kind.classes - 1}")
    images = torch.from_numpy(pixels.reshape(-1, 3, 32, 32).copy())
    return images, torch.from_numpy(labels.astype(np.int64))


def _split_records(content: bytes, path: Path, kind: CifarSet) -> tuple[Bytes, Bytes]:
    size = kind.label_bytes + PIXELS
    if not content or len(content) % size:
        raise ConfigError(
            f"{path}: found {len(content):,} bytes; expected a positive multiple of {size:,}, a record's size; "
            "download it again"
        )
    records = np.frombuffer(content, np.uint8).reshape(-1, size)
    return records[:, kind.label_bytes :], records[:, kind.label_position]


def _unpickle_batch(content: bytes, path: Path, kind: CifarSet) -> tuple[Bytes, NDArray[Any]]:
    batch = _unpickle(content, path)
    pixels, labels = batch.get("data"), batch.get(kind.label_key)
    if not (isinstance(pixels, np.ndarray) and pixels.dtype == np.uint8 and pixels.size and not pixels.size % PIXELS):
        raise ConfigError(f"{path}: found no images of {PIXELS:,} bytes in it; expected a batch of {kind.title}")
    numbers = np.array(labels if isinstance(labels, list | np.ndarray) else ())
    if numbers.ndim != 1 or numbers.dtype.kind not in "iu":
        raise ConfigError(f"{path}: found no list of {kind.label_key} in it; expected a batch of {kind.title}")
    return np.asarray(pixels).reshape(-1, PIXELS), numbers


def _unpickle(content: bytes, path: Path) -> Mapping[str, Any]:
    """Return the mapping in a pickle; its names are bytes if Python 2 wrote it, and Python 3 converted it."""
    try:
        found = read_pickled_data(content)
    except ValueError as error:
        raise ConfigError(f"{path}: {error}; download it again from a source that you trust") from error
    if not isinstance(found, dict):
        raise ConfigError(f"{path}: holds a {type(found).__name__}; expected a mapping, as in the data set's own files")
    return {_to_text(key): value for key, value in found.items()}


def _to_text(value: object) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else str(value)


def _read_class_names(version: _Version, kind: CifarSet) -> list[str] | None:
    """Return the names of the classes; None if the file with them was not kept."""
    name = kind.binary_names_file if version.is_binary else kind.names_file
    if (content := version.read(name)) is None:
        return None
    if version.is_binary:
        names = content.decode("latin-1").split()
    else:
        names = list(map(_to_text, _unpickle(content, version.where / name).get(kind.names_key, ())))
    if len(names) != kind.classes:
        raise ConfigError(f"{version.where / name}: found {len(names)} names; expected {kind.classes}")
    return names
