"""A table of samples: named columns of numbers, text or arrays, from a file of any kind."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]

MISSING_TEXT = frozenset(("", "na", "n/a", "#n/a", "nan", "null", "?"))
"""Those of `text_spellings.MISSING` that mean a missing value in columns of text too."""


class Dialect(NamedTuple):
    """How a text file is written."""

    encoding: str
    separator: str | None  # None for spaces
    decimal: str | None  # None if no number has a point or a comma


class LazyColumns(Mapping[str, Array]):
    """Columns that are computed when they are looked up."""

    def __init__(self, names: Iterable[str], compute: Callable[[str], Array]) -> None:
        self._names, self._compute = dict.fromkeys(names), compute

    def __getitem__(self, name: str) -> Array:
        if name not in self._names:
            raise KeyError(name)
        return self._compute(name)

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


@dataclass(frozen=True, eq=False)
class Table:
    """Columns with equally many rows.

    Attributes:
        columns: `(N, ...)` numbers, in which NaN means that a value is missing, or `(N,)` text, in which "" does.
            Looking up a column of a type that models do not take raises a ConfigError.
        rows: N.
        describe_row: words for the position of a row in the file, such as `line 7`.
        class_names: names of the numbers 0, 1, ... in columns of classes.
        has_names: whether the file names its columns; else they are numbered from 0.
        notes: parts of the file that are not used, for the user.
        dialect: None unless the file is text.
        ambiguous: row and text of a number such as 1,234, for each column whose decimal sign is a guess.
    """

    columns: Mapping[str, Array]
    rows: int
    describe_row: Callable[[int], str] = lambda row: f"row {row + 1}"
    class_names: Mapping[str, list[str]] = field(default_factory=dict)
    has_names: bool = True
    notes: tuple[str, ...] = ()
    dialect: Dialect | None = None
    ambiguous: Mapping[str, tuple[int, str]] = field(default_factory=dict)

    def __len__(self) -> int:
        return self.rows

    def select(self, mask: NDArray[np.bool_]) -> "Table":
        """Return a view of the rows in which `mask: (N,)` is true; a column is copied when it is looked up."""
        rows = np.flatnonzero(mask)
        columns = LazyColumns(self.columns, lambda name: self.columns[name].take(rows, axis=0))
        return replace(self, columns=columns, rows=len(rows), describe_row=lambda row: self.describe_row(rows[row]))


def is_text(values: Array) -> bool:
    """Return whether a column holds text."""
    return values.dtype.kind in "UO"


def is_whole(values: Array) -> bool:
    """Return whether a column holds whole numbers, of any type, and nothing else."""
    return values.dtype.kind in "iu" or (values.dtype.kind == "f" and bool((values == np.round(values)).all()))


def find_missing(values: Array) -> NDArray[np.bool_]:
    """Return which rows of a column lack a value, `(N,)`."""
    if is_text(values):
        return np.asarray(values == "")
    if values.dtype.kind != "f":
        return np.zeros(len(values), bool)
    return np.asarray(np.isnan(values).any(axis=tuple(range(1, values.ndim))))


def convert_to_text(values: Array) -> Array:
    """Return a column `(N,)` as text; whole numbers have no decimals."""
    if is_text(values):
        return values
    numbers, indices = np.unique(values, return_inverse=True)
    texts = [
        "" if np.isnan(number) else str(int(number) if float(number).is_integer() else number) for number in numbers
    ]
    return np.array(texts, object)[indices]


def index_texts(texts: Array, indices: Mapping[str, int]) -> NDArray[np.int64]:
    """Look up each of `texts: (N,)`."""
    return np.fromiter(map(indices.__getitem__, texts.tolist()), np.int64, len(texts))


def list_names(names: Sequence[object], limit: int = 6) -> str:
    """List names on one line, such as `a, b, c and 4 more`."""
    shown = [text if (text := str(name)[:40]).isprintable() else repr(text) for name in names[:limit]]
    return ", ".join(shown) + (f" and {len(names) - limit:,} more" if len(names) > limit else "")
