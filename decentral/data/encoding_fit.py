"""Fit the encoding of a table's inputs and targets to its training rows."""

from collections import Counter
from collections.abc import Iterable, Sequence
from math import fsum

import numpy as np

from decentral.data.column_checks import list_categories
from decentral.data.encoding import ColumnEncoding, arrange_images
from decentral.data.standardization import average_rows, compute_image_statistics, to_deviation
from decentral.data.table import Array, Table, convert_to_text, find_missing, is_text, is_whole
from decentral.errors import ConfigError

PIXEL_COLUMNS = 64
"""So many columns of levels from 0 to 255 are images. A pixel that is hardly ever set must not become a huge number."""

TARGET_RANGE = 3.0
"""Targets with a mean within this of 0, and a deviation from 0.1 to this, are left as they are."""


def fit_inputs(train: Table, test: Table, names: Sequence[str]) -> list[ColumnEncoding]:
    """Fit the columns that are inputs; only the list of categories also comes from the test rows.

    Raises:
        ConfigError: a column has no value in the training rows, or another shape in the test rows.
    """
    columns = [_fit_column(name, train.columns[name], test.columns[name], len(names) == 1) for name in names]
    levels = [column for column in columns if column.kind == "numbers"]
    if not are_pixels(train, levels):
        return columns
    count = sum(column.shape[0] for column in levels)
    mean = np.array([fsum(number for column in levels for number in column.mean) / count])
    squares = (np.square(column.expand(train.columns[column.name]) - mean) for column in levels)
    variance = fsum(number for square in squares for number in average_rows(square)) / count
    scale = {"mean": mean.tolist(), "deviation": to_deviation(np.array([variance]), mean).tolist()}
    pixels = {
        column.name: column.model_copy(
            update={key: numbers * column.shape[0] for key, numbers in scale.items()} | {"kind": "pixels"}
        )
        for column in levels
    }
    return [pixels.get(column.name, column) for column in columns]


def _fit_column(name: str, train: Array, test: Array, is_alone: bool) -> ColumnEncoding:
    missing = find_missing(train)
    if missing.all():
        raise ConfigError(f"column {name!r} lacks a value in every training row; add it to `exclude`")
    if train.shape[1:] != test.shape[1:]:
        raise ConfigError(f"column {name!r} has the shape {train.shape[1:]}, but {test.shape[1:]} in the test samples")
    present = train[~missing] if missing.any() else train
    if train.ndim > 2:
        images = arrange_images(present)
        mean, deviation = compute_image_statistics(images)
        column = ColumnEncoding(name=name, kind="images", shape=list(images.shape[1:]), fill=mean.tolist())
    else:
        column = _find_kind(name, present, test, is_alone)
        numbers = column.expand(train)
        mean = np.array(column.fill) if column.kind == "numbers" else average_rows(numbers, is_alone=is_alone)
        deviation = to_deviation(average_rows(np.square(numbers - mean), is_alone=is_alone), mean)
    filled = int(missing.sum() + find_missing(test).sum())
    return column.model_copy(update={"mean": mean.tolist(), "deviation": deviation.tolist(), "filled": filled})


def _find_kind(name: str, present: Array, test: Array, is_alone: bool) -> ColumnEncoding:
    """Return the encoding of a column without its scale; `present` are its training values that are not missing."""
    if not is_text(present) and not is_text(test):
        means = average_rows(present.reshape(len(present), -1), is_alone=is_alone)
        return ColumnEncoding(name=name, kind="numbers", shape=[len(means)], fill=means.tolist())
    if present.ndim > 1:
        raise ConfigError(f"{name!r} has several strings in each row; expected numbers")
    categories = list_categories([present, test])
    fill = Counter(convert_to_text(present).tolist()).most_common(1)[0][0]
    return ColumnEncoding(name=name, kind="categories", shape=[len(categories)], categories=categories, fill=fill)


def are_pixels(train: Table, columns: Sequence[ColumnEncoding]) -> bool:
    """Return whether some columns are the levels of an image."""
    if sum(column.shape[0] for column in columns) < PIXEL_COLUMNS:
        return False
    highest = []
    for numbers in _list_present(train, columns):
        if numbers.min() < 0 or numbers.max() > 255 or not is_whole(numbers):
            return False
        highest += numbers.max(axis=0).tolist()
    # Most pixels are bright in some image; columns of 0 and 1, or answers from 1 to 5, beside an age are not.
    levels = np.array(highest)
    return bool(levels.max() > 1) and bool(np.median(levels[levels > 0]) >= levels.max() / 2)


def _list_present(train: Table, columns: Sequence[ColumnEncoding]) -> Iterable[Array]:
    for column in columns:
        values = train.columns[column.name]
        yield column.expand(values[~find_missing(values)] if column.filled else values)


def fit_target_scale(targets: Array) -> tuple[float, float]:
    """Return mean and standard deviation of numbers to predict; 0 and 1 if usual learning rates suit them."""
    numbers = targets.reshape(-1, 1)
    mean = average_rows(numbers)
    return choose_target_scale(mean, average_rows(np.square(numbers - mean)))


def choose_target_scale(mean: Array, variance: Array) -> tuple[float, float]:
    """Return the same, given their mean and variance `(1,)`."""
    deviation = to_deviation(variance, mean)
    if abs(mean[0]) <= TARGET_RANGE and 0.1 <= deviation[0] <= TARGET_RANGE:
        return 0.0, 1.0
    return float(mean[0]), float(deviation[0])
