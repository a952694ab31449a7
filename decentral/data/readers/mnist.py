"""Read MNIST and data sets in its format, as torchvision, Kaggle, browsers and the original sites leave them.

The four IDX files may lie in any folder below the one that is named, each in a folder of its own name, with a dash or a
dot in their names, compressed or not. Kaggle also has them as tables with a column `label` and one for each pixel.
"""

import re
import warnings
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import isqrt
from pathlib import Path
from string import ascii_lowercase, ascii_uppercase, digits

import numpy as np
import torch
from torch import Tensor

from decentral.data.data_files import describe_content, digest_files, list_files
from decentral.data.raw_images import RawImages, draw_test_samples
from decentral.data.readers.idx_files import read_idx
from decentral.errors import ConfigError, Notice

_IDX_NAME = re.compile(
    r"(?P<set>.*?)[-_.]?(?P<part>train|t10k|test)[-_.](?P<content>images|labels)[-_.]idx[13][-_.]ubyte(\.gz)?",
    re.IGNORECASE,
)
_TABLE_NAME = re.compile(r"(?P<set>.*?)[-_.]?(?P<part>train|test)\.csv(\.gz)?", re.IGNORECASE)

_MERGED = digits + ascii_uppercase + "abdefghnqrt"
"""Classes of which small letters that look like their capitals are one with them."""

EMNIST_CLASSES = {
    "balanced": _MERGED,
    "byclass": digits + ascii_uppercase + ascii_lowercase,
    "bymerge": _MERGED,
    "digits": digits,
    "letters": ascii_uppercase,
    "mnist": digits,
}
"""Characters of the classes of each split of EMNIST."""

HELD_OUT = 1 / 7
"""Share of the training images for testing if the test images have no labels, as in Kaggle's competition."""


@dataclass
class _ImageSet:
    """The files of one data set, by part and content; tables have both contents in one file."""

    folder: Path
    name: str  # before `train` and `test` in the files' names, such as emnist-letters
    is_table: bool = False
    files: dict[tuple[str, str], Path] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        return len(self.files) == (2 if self.is_table else 4)

    @property
    def split(self) -> str | None:
        """Split of EMNIST; None for other data sets."""
        _, found, split = self.name.lower().partition("emnist-")
        return split if found and split in EMNIST_CLASSES else None


def read_mnist(root: Path, split: str | None = None) -> RawImages:
    """Read the data set in a folder or below it; `split` chooses one of EMNIST's.

    Raises:
        ConfigError: a file is missing or invalid, the files do not match, or several data sets are there.
    """
    found = _choose_set(root, split)
    read = _read_tables if found.is_table else _read_idx_files
    (train_images, train_labels), (test_images, test_labels) = read(found)
    if train_images.shape[1:] != test_images.shape[1:]:
        raise ConfigError(
            f"{root}: train images are {_format_shape(train_images)} and test images {_format_shape(test_images)}; "
            "expected the same size"
        )
    names = list(EMNIST_CLASSES[found.split]) if found.split else None
    if found.split == "letters" and int(train_labels.min()) == 1:
        train_labels, test_labels = train_labels - 1, test_labels - 1
    classes = len(names) if names else max(10, int(train_labels.max()) + 1)
    for part, labels in (("training", train_labels), ("test", test_labels)):
        if not 0 <= int(labels.min()) <= int(labels.max()) < classes:
            raise ConfigError(f"{root}: found {part} label {int(labels.max())}; expected 0 to {classes - 1}")
    if found.split:  # EMNIST's images lie on their side
        train_images, test_images = train_images.mT.contiguous(), test_images.mT.contiguous()
    version = {_describe(found, root): digest_files(found.files.values())}
    return RawImages(train_images[:, None], train_labels, test_images[:, None], test_labels, classes, names, version)


def _choose_set(root: Path, split: str | None) -> _ImageSet:
    """Return the data set to read: that of the upper folder or called MNIST, if there are several."""
    sets = _group_files(list_files(root))
    complete = [each for each in sets if each.is_complete]
    chosen = [each for each in complete if split in (None, each.split)]
    if not chosen:
        raise _missing_error(root, sets, complete, split)
    depth = min(len(each.folder.parts) for each in chosen)
    preferred = [each for each in chosen if len(each.folder.parts) == depth]
    preferred = [each for each in preferred if not each.is_table] or preferred
    if len(preferred) > 1:
        preferred = [each for each in preferred if _is_mnist(each, root)] or preferred
    if len(preferred) > 1:
        splits = [each.split for each in preferred]
        what = "set split to one" if None not in splits and len({*splits}) > 1 else "name the folder of one in root"
        raise ConfigError(f"{root}: found {', '.join(_describe(each, root) for each in preferred)}; {what}")
    if others := [_describe(each, root) for each in chosen if each is not preferred[0]]:
        text = f"{_describe(preferred[0], root)} is read from {root}; also found: {', '.join(others)}"
        warnings.warn(text, Notice, stacklevel=2)
    return preferred[0]


def _group_files(files: Sequence[Path]) -> list[_ImageSet]:
    """Group files by data set; of several copies, the first that is not compressed counts."""
    sets: dict[tuple[Path, str, bool], _ImageSet] = {}
    for path in sorted(files, key=lambda path: path.suffix.lower() == ".gz"):
        idx = _IDX_NAME.fullmatch(path.name)
        if not (name := idx or _TABLE_NAME.fullmatch(path.name)):
            continue
        # Kaggle puts each file in a folder of the same name.
        folder = path.parent.parent if idx and _IDX_NAME.fullmatch(path.parent.name) else path.parent
        key = (folder, name["set"].lower(), idx is None)
        found = sets.setdefault(key, _ImageSet(folder, name["set"], is_table=idx is None))
        part = "train" if name["part"].lower() == "train" else "test"
        found.files.setdefault((part, idx["content"].lower() if idx else "rows"), path)
    return list(sets.values())


def _is_mnist(found: _ImageSet, root: Path) -> bool:
    folders = [part.lower() for part in found.folder.relative_to(root).parts]
    return "mnist" in folders or found.name.lower() == "mnist"


def _describe(found: _ImageSet, root: Path) -> str:
    path = found.folder.relative_to(root)
    folder = root.name if path == Path() else str(path)
    return f"{folder}/{found.name}".removesuffix("/") + (".csv" if found.is_table else "")


def _missing_error(
    root: Path, sets: Sequence[_ImageSet], complete: Sequence[_ImageSet], split: str | None
) -> ConfigError:
    if complete:
        return ConfigError(f"{root}: found {', '.join(_describe(each, root) for each in complete)}; no split {split}")
    partial = max((each for each in sets if not each.is_table), key=lambda each: len(each.files), default=None)
    if partial is None:
        return ConfigError(
            f"{root}: found {describe_content(root)}; expected MNIST's four files, such as train-images-idx3-ubyte, or "
            "tables such as mnist_train.csv and mnist_test.csv"
        )
    wanted = [(part, content) for part in ("train", "test") for content in ("images", "labels")]
    part, content = next(each for each in wanted if each not in partial.files)
    present = ", ".join(path.name for path in partial.files.values())
    return ConfigError(
        f"{partial.folder}: no file with the {part} {content}; found only {present}: download the others"
    )


def _read_idx_files(found: _ImageSet) -> list[tuple[Tensor, Tensor]]:
    """Read images `(N, H, W)` uint8 and labels `(N,)` int64 for training and testing."""
    parts = []
    for part in ("train", "test"):
        images_path, labels_path = found.files[part, "images"], found.files[part, "labels"]
        images, labels = read_idx(images_path, 3), read_idx(labels_path, 1)
        if len(images) != len(labels):
            raise ConfigError(
                f"{labels_path}: found {len(labels)} labels; expected {len(images)}, as many as {images_path} has"
            )
        parts.append((images, labels.long()))
    return parts


def _read_tables(found: _ImageSet) -> list[tuple[Tensor, Tensor]]:
    """Read the same from tables; if the test images have no labels, hold out part of the training images."""
    path, test_path = found.files["train", "rows"], found.files["test", "rows"]
    images, labels = _read_table(path)
    if labels is None:
        raise ConfigError(f"{path}: has no column of labels; expected label and one column for each pixel")
    test_images, test_labels = _read_table(test_path)
    if test_labels is not None:
        return [(images, labels), (test_images, test_labels)]
    text = f"{test_path} has no labels, so {HELD_OUT:.0%} of the images in {path.name} are held out for testing"
    warnings.warn(text, Notice, stacklevel=2)
    held_out = torch.from_numpy(draw_test_samples(labels.numpy(), HELD_OUT))
    return [(images[~held_out], labels[~held_out]), (images[held_out], labels[held_out])]


def _read_table(path: Path) -> tuple[Tensor, Tensor | None]:
    """Return images `(N, H, W)`, and labels `(N,)` if there is one column more than pixels of a square."""
    from decentral.data.readers.text_tables import read_text_table  # only tables need pyarrow

    columns = read_text_table(path).columns
    width = len(columns)
    label = next((name for name in columns if name.lower() == "label"), None)
    if label is None and isqrt(width) ** 2 != width:
        label = next(iter(columns))  # the first, in tables without a header
    side = isqrt(width - (label is not None))
    if side < 2 or side**2 != width - (label is not None):
        raise ConfigError(f"{path}: found {width} columns; expected a label and one column for each pixel of a square")
    levels = [values for name, values in columns.items() if name != label]
    if any(values.dtype.kind not in "iu" or values.min() < 0 or values.max() > 255 for values in levels):
        raise ConfigError(f"{path}: found pixels that are not whole numbers from 0 to 255")
    images = torch.from_numpy(np.stack(levels, axis=1).astype(np.uint8).reshape(-1, side, side))
    if label is None:
        return images, None
    if columns[label].dtype.kind not in "iu":
        raise ConfigError(f"{path}: found labels that are not whole numbers")
    return images, torch.from_numpy(columns[label].astype(np.int64))


def _format_shape(images: Tensor) -> str:
    return " x ".join(map(str, images.shape[1:]))
