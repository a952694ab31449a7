"""The second thing that sites tell each other, sums and names of categories, and the encoding that follows from them.

With n_i values at site i, their sum s_i and their squared distances q_i from their own mean (Chan et al. 1979):

    mean = sum_i s_i / sum_i n_i,    squared distances from it = sum_i q_i + n_i (s_i / n_i - mean)^2

Sites are added in the order of nodes, so that all get the same bits.
"""

from collections import Counter
from collections.abc import Sequence
from zlib import crc32

import numpy as np

from decentral.data.column_checks import list_categories
from decentral.data.encoding import ColumnEncoding, arrange_images
from decentral.data.encoding_fit import are_pixels
from decentral.data.site_columns import CommonColumns, Message, match_names
from decentral.data.standardization import to_deviation
from decentral.data.table import Array, Table, convert_to_text, find_missing, is_text
from decentral.errors import ConfigError

MIN_VALUES = 3
"""Sums of fewer values are not sent: the sum and the squares of two values tell both."""


class Moments(Message):
    """Sums over the training values of a column that are not missing, for each of its inputs or channels."""

    count: int
    sums: list[float]
    squares: list[float]


class SiteSums(Message):
    """The sums of a site, by the common names of the columns."""

    samples: int
    test_samples: int
    moments: dict[str, Moments]
    categories: dict[str, dict[str, int]]  # training rows of each
    filled: dict[str, int]  # rows without a value
    classes: list[str]
    has_pixels: bool
    checksum: int  # of all rows, by which a checkpoint knows its data


def compute_sums(train: Table, test: Table, common: CommonColumns) -> SiteSums:
    """Sum up the rows of a site."""
    label, inputs, _ = common.choice
    numeric = [*common.shapes, *([label] if common.targets == "numbers" else [])]
    categories, checksum = {}, 0
    for name in (name for name in inputs if name not in numeric):
        counts = Counter(convert_to_text(train.columns[name]).tolist())
        categories[name] = {text: counts[text] for text in list_categories([train.columns[name], test.columns[name]])}
    for values in (table.columns[name] for table in (train, test) for name in (*inputs, label)):
        content = "\0".join(values.tolist()).encode() if is_text(values) else values.astype("<f8").tobytes()
        checksum = crc32(content, checksum)
    filled = {name: sum(int(find_missing(table.columns[name]).sum()) for table in (train, test)) for name in inputs}
    levels = [
        ColumnEncoding(name=name, kind="numbers", shape=list(shape or [1]))
        for name, shape in common.shapes.items()
        if len(shape) < 2 and not filled[name]
    ]
    return SiteSums(
        samples=len(train),
        test_samples=len(test),
        moments={name: _compute_moments(train.columns[name]) for name in numeric},
        categories=categories,
        filled=filled,
        classes=[] if label in numeric else list_categories([train.columns[label], test.columns[label]]),
        has_pixels=are_pixels(train, levels),
        checksum=checksum,
    )


def _compute_moments(values: Array) -> Moments:
    present = values[~find_missing(values)]
    if len(present) < MIN_VALUES:
        return Moments(count=0, sums=[], squares=[])
    rows = np.moveaxis(arrange_images(present), 1, -1) if present.ndim > 2 else present.reshape(len(present), -1)
    rows = rows.reshape(-1, rows.shape[-1]).astype(np.float64)
    sums = rows.sum(axis=0)
    squares = np.square(rows - sums / len(rows)).sum(axis=0)
    return Moments(count=len(rows), sums=sums.tolist(), squares=squares.tolist())


def unify_spellings(sites: Sequence[SiteSums]) -> list[SiteSums]:
    """Return the sums with classes and categories spelled as at the first site that has them, such as TRUE as true."""
    known: dict[str | None, list[str]] = {}

    def respell(column: str | None, texts: list[str]) -> list[str]:
        spelled = list(match_names(texts, known.get(column, [])).values())
        known[column] = sorted({*known.get(column, []), *spelled})
        return spelled

    unified = []
    for site in sites:
        categories = {
            name: dict(zip(respell(name, list(counts)), counts.values(), strict=True))
            for name, counts in site.categories.items()
        }
        unified.append(site.model_copy(update={"categories": categories, "classes": respell(None, site.classes)}))
    return unified


def merge_moments(sites: Sequence[SiteSums], name: str) -> tuple[Array, Array]:
    """Return mean and variance `(k,)` of a column over the training rows of all sites, after filling by the mean."""
    parts = [site.moments[name] for site in sites if site.moments[name].count]
    if not parts:
        raise ConfigError(f"column {name!r} has fewer than {MIN_VALUES} values at each node; add it to `exclude`")
    count = sum(part.count for part in parts)
    mean = np.add.reduce([part.sums for part in parts]) / count
    squares = [part.squares + part.count * np.square(np.divide(part.sums, part.count) - mean) for part in parts]
    return mean, np.add.reduce(squares) / max(count, sum(site.samples for site in sites))


def merge_inputs(sites: Sequence[SiteSums], common: CommonColumns) -> list[ColumnEncoding]:
    """Return the encoding of the inputs: that of one table with the rows of all sites.

    Raises:
        ConfigError: a column has too few values.
    """
    moments = {name: merge_moments(sites, name) for name in common.shapes}
    scales = dict(moments)
    if has_pixels := all(site.has_pixels for site in sites):
        means, variances = (np.concatenate(parts) for parts in zip(*moments.values(), strict=True))
        scale = means.mean(), (variances + np.square(means - means.mean())).mean()
        scales = {
            name: (np.full_like(mean, scale[0]), np.full_like(mean, scale[1])) for name, (mean, _) in scales.items()
        }
    columns = []
    for name in common.choice.inputs:
        if (shape := common.shapes.get(name)) is None:
            column, mean, variance = _merge_categories(sites, name)
        else:
            kind = "images" if len(shape) > 1 else "pixels" if has_pixels else "numbers"
            column = ColumnEncoding(name=name, kind=kind, shape=list(shape or [1]), fill=moments[name][0].tolist())
            mean, variance = scales[name]
        update = {"mean": mean.tolist(), "deviation": to_deviation(variance, mean).tolist()}
        columns.append(column.model_copy(update=update | {"filled": sum(site.filled[name] for site in sites)}))
    return columns


def _merge_categories(sites: Sequence[SiteSums], name: str) -> tuple[ColumnEncoding, Array, Array]:
    """Return a column of text without its scale, and mean and variance of its inputs."""
    texts = sorted({text for site in sites for text in site.categories[name]})
    if not texts:
        raise ConfigError(f"column {name!r} has no value in the rows that are kept; add it to `exclude`")
    counts = np.array([sum(site.categories[name].get(text, 0) for site in sites) for text in texts])
    rows, fill = sum(site.samples for site in sites), int(counts.argmax())
    counts[fill] += rows - counts.sum()
    column = ColumnEncoding(name=name, kind="categories", shape=[len(texts)], categories=texts, fill=texts[fill])
    return column, counts / rows, counts / rows * (1 - counts / rows)
