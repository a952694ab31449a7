"""Read the targets in a column of a file: classes by name or by any numbers, or numbers to predict."""

import numpy as np
import torch
from torch import Tensor

from decentral.data.table import Array, convert_to_text, index_texts, is_text
from decentral.data.targets import FEW, TargetKind, TargetReading, Targets, read_targets
from decentral.errors import ConfigError


def describe_quantities(values: Array) -> str | None:
    """Return why a column of whole numbers holds quantities, such as prices, and no classes; None if it may not."""
    if values.ndim != 1 or values.dtype.kind not in "iu":
        return None
    distinct, counts = np.unique(values, return_counts=True)
    single = int((counts == 1).sum())
    is_numbering = int(distinct[-1]) - int(distinct[0]) + 1 == len(distinct)  # numbered classes may be rare too
    if len(distinct) <= FEW or 5 * single < len(distinct) or is_numbering:
        return None
    return f"{single:,} of their {len(distinct):,} values occur only once"


def read_column_targets(
    train: Array, test: Array, kind: TargetKind | None, dtype: torch.dtype, names: list[str] | None = None
) -> tuple[Targets, list[str] | None]:
    """Read a column's targets, and return the names of its classes; they are numbered in the order of names or numbers.

    Args:
        train: `(N,)` text or numbers, or `(N, k)` numbers.
        test: `(M, ...)`.
        kind: set by the user; inferred from the targets if None.
        dtype: type of numbers to predict.
        names: names of the numbers 0, 1, ..., if the file has them.

    Raises:
        ConfigError: the targets are not of the kind that the user set, or a number has no name.
    """
    if is_text(train) or is_text(test):
        if kind == "numbers":
            raise ConfigError("found numbers, but the targets are text; remove targets", ("targets",))
        return _number_classes(convert_to_text(train), convert_to_text(test), None)
    train, test = (part[:, 0] if part.ndim == 2 and part.shape[1] == 1 else part for part in (train, test))
    if names is not None and kind != "numbers":
        return _read_named(train, test, names), names
    # Numbers of classes may be negative, such as -1 and 1; in images, they mark pixels without one.
    lowest = 0 if kind == "numbers" or train.ndim > 2 else min(0, train.min(), test.min())
    try:
        targets = read_targets(_to_tensor(train - lowest, dtype), _to_tensor(test - lowest, dtype), kind, dtype)
    except ValueError as error:
        raise ConfigError(f"found classes, but the file has {error}", ("targets",)) from error
    if targets.classes is None:
        return targets._replace(train=_to_tensor(train, dtype), test=_to_tensor(test, dtype)), None
    return (targets, None) if train.ndim > 1 else _number_classes(train, test, targets.reading)


def _number_classes(train: Array, test: Array, reading: TargetReading | None) -> tuple[Targets, list[str]]:
    """Replace each distinct value by its number."""
    values = np.concatenate([train, test])
    if is_text(values):  # sorting all rows, as np.unique does, takes seconds for a million
        names = sorted(set(values.tolist()))
        numbers = index_texts(values, {name: number for number, name in enumerate(names)})
    else:
        distinct, numbers = np.unique(values, return_inverse=True)
        names = [str(int(value)) for value in distinct]
    both = torch.from_numpy(numbers.astype(np.int64, copy=False))
    doubt = None
    if reading is not None and reading.doubt is not None:  # it counted the numbers between the classes too
        doubt = (
            f"they are whole numbers from {names[0]} to {names[-1]}, many of which have no or hardly any samples: set "
            "targets: numbers if they are quantities, else targets: classes"
        )
    reading = TargetReading(f"{len(names)} classes", reading is not None and reading.is_given, doubt)
    return Targets(both[: len(train)], both[len(train) :], len(names), reading), names


def _read_named(train: Array, test: Array, names: list[str]) -> Targets:
    for part in (train, test):
        wrong = part[(part < 0) | (part >= len(names))]
        if len(wrong):
            raise ConfigError(
                f"found {len(wrong):,} samples with label {wrong[0]}; expected 0 to {len(names) - 1}, its {len(names)} "
                "classes: save the data set without samples that have no label"
            )
    first, second = (torch.from_numpy(part.astype(np.int64)) for part in (train, test))
    return Targets(first, second, len(names), TargetReading(f"{len(names)} classes", is_given=True))


def _to_tensor(values: Array, dtype: torch.dtype) -> Tensor:
    is_floating = values.dtype.kind == "f"
    return torch.from_numpy(values.astype(np.float64 if is_floating else np.int64)).to(dtype if is_floating else None)
