"""Read pictures that lie in a folder for each class, as torchvision's ImageFolder takes them."""

import warnings
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from decentral.data.data_files import is_hidden
from decentral.data.raw_images import RawImages, draw_test_samples
from decentral.data.readers.pictures import Picture, load_pictures
from decentral.errors import ConfigError, Notice

SUFFIXES = frozenset(
    (".jpg", ".jpeg", ".jpe", ".jfif", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp", ".ppm", ".pgm", ".pbm", ".pnm")
)
TRAIN_NAMES = ("train", "training")
TEST_NAMES = ("test", "testing", "val", "valid", "validation")
"""Names of folders with test samples, in the order in which they are taken."""

Classes = Mapping[str, Sequence[Path]]


class ClassFolders(NamedTuple):
    """Pictures by class."""

    root: Path
    train: Classes
    test: Classes | None
    notes: tuple[str, ...]  # what is not read


def find_classes(root: Path) -> ClassFolders | None:
    """Find the folders of classes in a folder, or in its only folder; None if there are no pictures in folders."""
    folders = {path.name.lower(): path for path in _list_folders(root)}
    train = next((folders[name] for name in TRAIN_NAMES if name in folders), None)
    if train is None:
        classes, others = _list_classes(root)
        if len(classes) > 1:
            return ClassFolders(root, classes, None, others)
        return find_classes(*folders.values()) if len(folders) == 1 else None
    classes, others = _list_classes(train)
    if not classes:
        return None
    tests = [folders[name] for name in TEST_NAMES if name in folders]
    test: Classes | None = None
    for folder in tests:
        found, further = _list_classes(folder)
        if test is None and found.keys() & classes.keys():
            test, others = found, (*others, *further)
        else:
            others = (*others, f"folder {folder.name}")
    return ClassFolders(root, classes, test, others)


def _list_folders(root: Path) -> list[Path]:
    return [path for path in sorted(root.iterdir()) if path.is_dir() and not is_hidden(path)]


def _list_classes(root: Path) -> tuple[dict[str, list[Path]], tuple[str, ...]]:
    """Return the pictures in each folder and below it, and notes on files that are none."""
    classes, others = {}, []
    for folder in _list_folders(root):
        files = [path for path in sorted(folder.rglob("*")) if path.is_file() and not is_hidden(path)]
        pictures = [path for path in files if path.suffix.lower() in SUFFIXES]
        others += [path for path in files if path.suffix.lower() not in SUFFIXES]
        if pictures:
            classes[folder.name] = pictures
    note = f"files that are not images: {len(others):,}, such as {others[0].relative_to(root)}" if others else ""
    return classes, (note,) if note and classes else ()


def read_picture_folder(found: ClassFolders, size: int | None, test_fraction: float) -> RawImages:
    """Read the pictures of all classes; without a test set, part of each class is held out.

    Args:
        found: the pictures.
        size: height and width of the images; None if all pictures have the same size.
        test_fraction: share of each class for testing, if there is no test set.

    Raises:
        ConfigError: a picture is damaged or has another size, or the test set has other classes.
        MissingEnvironmentError: Pillow is not installed.
    """
    names = list(found.train)
    if unknown := [name for name in found.test or () if name not in found.train]:
        raise ConfigError(
            f"{found.root}: the test images have a class {unknown[0]!r}, which the training images lack; they have "
            f"{', '.join(names[:8])}"
        )
    if found.notes:
        warnings.warn(f"{found.root.name}: not used: {', '.join(found.notes)}", Notice, stacklevel=2)
    parts = [part for part in (found.train, found.test) if part is not None]
    paths = [path for part in parts for name in names for path in part.get(name, ())]
    labels = np.array([names.index(name) for part in parts for name in names for _ in part.get(name, ())])
    images = torch.from_numpy(load_pictures((Picture(str(path), path) for path in paths), len(paths), size))
    if found.test is None:
        held_out = draw_test_samples(labels, test_fraction)
    else:
        held_out = np.arange(len(labels)) >= sum(map(len, found.train.values()))
    if not held_out.any():
        raise ConfigError(f"{found.root}: found one image of each class; expected at least two, one for testing")
    test, numbers = torch.from_numpy(held_out), torch.from_numpy(labels)
    version = {found.root.name: f"sha256 {sha256(images.numpy().data).hexdigest()} of its {len(images):,} images"}
    return RawImages(images[~test], numbers[~test], images[test], numbers[test], len(names), names, version)
