"""Check the values of a table's inputs and targets, and report all columns that are at fault together."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from decentral import config
from decentral.config.text_spellings import is_number, is_word, parse_number
from decentral.data.column_choice import ColumnChoice
from decentral.data.readers.text_numbers import PROBES
from decentral.data.table import Array, Table, convert_to_text, find_missing, is_text, list_names
from decentral.errors import ConfigError

MAX_CATEGORIES = 64
"""Largest number of texts that become one input each."""

FEW_NUMBERS = 12
"""Up to so many different numbers may be categories beside words that are not rare, such as 2, 4 and `more`."""

MAX_DESCRIBED = 8
"""Columns whose fault is described; of further ones the message has the names."""

_RANGE = re.compile(r"[<>≤≥]=? ?\d+|\d+ ?\+|\d+ ?[-–] ?\d+")
_CORRECT, _MISSING, _EXCLUDE = "correct the file", "set `missing: drop` or `missing: fill`", ""
_DECIMAL = "set `decimal: point` or `decimal: comma`"


class _Fault(NamedTuple):
    column: str
    problem: str
    remedy: str  # besides leaving the column out
    table: Table | None = None  # with the row that the problem is in
    row: int = 0
    more: str = ""


def check_columns(
    train: Table,
    test: Table | None,
    choice: ColumnChoice,
    section: config.TableFile | config.DataFolder,
    kind: str | None,
) -> None:
    """Check that all inputs and targets can be encoded.

    Args:
        kind: the experiment's `targets`.

    Raises:
        ConfigError: values are missing, infinite, ambiguous or of another type, or a column has too many texts.
    """
    faults: list[_Fault] = []
    tables = [train] if test is None else [train, test]
    for name in (*choice.inputs, choice.label):
        try:
            is_label = name == choice.label
            allows_words = is_label and kind == "classes"
            remedy = f"{_CORRECT}, or set `targets: classes`" if is_label and kind is None else _CORRECT
            slips = [] if allows_words else list(_find_slips(tables, name, remedy))
            faults += slips or ([] if is_label else _find_free_text(tables, name))
            faults += _find_gaps(tables, name, allows_missing=section.missing is not None)
            faults += [] if section.predates_checks else _find_ambiguous(tables, name)
        except ConfigError as error:
            faults.append(_Fault(name, str(error).removeprefix(f"column {name!r} "), _EXCLUDE))
    if faults:
        raise ConfigError(f"{section.name}: {_describe_faults(faults, test, choice.label, section.exclude)}")


def _describe_faults(faults: Sequence[_Fault], test: Table | None, label: str, excluded: Sequence[str | int]) -> str:
    parts = []
    for fault in faults[:MAX_DESCRIBED]:
        where = "" if fault.table is None else f" in {fault.table.describe_row(fault.row)}"
        where += " of the test samples" if test is not None and fault.table is test else ""
        parts.append(f"column {fault.column!r} {fault.problem}{where}{fault.more}")
    if further := list(dict.fromkeys(fault.column for fault in faults[MAX_DESCRIBED:])):
        parts.append(f"there are further problems in {list_names(further, 100)}")
    remedies = " and ".join(dict.fromkeys(fault.remedy for fault in faults if fault.remedy))
    inputs = [fault for fault in faults if fault.column != label]
    needed = [fault for fault in inputs if not fault.remedy]
    if names := list(dict.fromkeys(fault.column for fault in needed or inputs)):
        joint = "" if not remedies else ", and " if needed else ", or "
        remedies += f"{joint}set `exclude: [{list_names([*excluded, *names], 20)}]`"
    return "; ".join([*parts, remedies or "set another `label`"])


def _find_gaps(tables: Sequence[Table], name: str, *, allows_missing: bool) -> Iterator[_Fault]:
    """Find missing and infinite values."""
    for table in tables:
        values = table.columns[name]
        if values.dtype.kind == "f" and (infinite := np.isinf(values)).any():
            yield _Fault(name, "has infinity", _CORRECT, table, int(np.argwhere(infinite)[0, 0]))
        if not allows_missing and (missing := find_missing(values)).any():
            count = f" ({missing.sum():,} rows lack it)" if missing.sum() > 1 else ""
            yield _Fault(name, "has no value", _MISSING, table, int(missing.argmax()), count)


def _find_ambiguous(tables: Sequence[Table], name: str) -> Iterator[_Fault]:
    """Find a number whose value depends on a decimal separator that the file does not show."""
    for table in tables:
        if name in table.ambiguous:
            row, cell = table.ambiguous[name]
            values = f", which is {parse_number(cell, '.'):g} with a decimal point and {parse_number(cell, ','):g} with"
            yield _Fault(name, f"has {cell}", _DECIMAL, table, row, f"{values} a decimal comma")


def _find_slips(tables: Sequence[Table], name: str, remedy: str) -> Iterator[_Fault]:
    """Find words among numbers."""
    trained = tables[0].columns[name]
    if trained.ndim > 1 or (is_text(trained) and not _are_numbers(trained)):
        return
    for table in tables:
        texts = dict.fromkeys(values.tolist()) if is_text(values := table.columns[name]) else {}
        if word := next(filter(is_word, texts), None):
            yield _Fault(name, f"has {word[:40]!r}", remedy, table, int((values == word).argmax()), ", not a number")


def _are_numbers(texts: Array) -> bool:
    """Return whether texts are numbers with some words among them, and no categories."""
    if not any(map(is_number, set(texts[:: max(1, len(texts) // PROBES)].tolist()))):
        return False
    counts = Counter(texts.tolist())
    counts.pop("", None)
    words = [text for text in counts if not is_number(text)]
    numbers, word_rows, rows = len(counts) - len(words), sum(counts[word] for word in words), counts.total()
    if numbers > max(FEW_NUMBERS, 4 * len(words)):
        return True
    is_rare = 10 * word_rows <= rows and word_rows <= max(2, 0.02 * rows)
    return is_rare and not all(map(_RANGE.fullmatch, words))


def _find_free_text(tables: Sequence[Table], name: str) -> Iterator[_Fault]:
    """Find text that does not name a few categories."""
    columns, rows = [table.columns[name] for table in tables], len(tables[0])
    if any(map(is_text, columns)) and len(texts := list_categories(columns)) > min(MAX_CATEGORIES, max(2, rows // 2)):
        problem = (
            f"has {len(texts):,} different strings in {rows:,} rows, such as {texts[0][:40]!r}, too many for inputs"
        )
        yield _Fault(name, problem, _EXCLUDE)


def list_categories(columns: Iterable[Array]) -> list[str]:
    """Return the different texts of some columns, sorted."""
    return sorted({text for values in columns for text in convert_to_text(values).ravel().tolist()} - {""})


def check_test_classes(train: Array, test: Array, names: Sequence[str], source: str) -> None:
    """Raise ConfigError if no test sample has a class of the training samples; both are numbers of `names`."""
    trained, tested = np.unique(train), np.unique(test)
    if not np.isin(tested, trained).any():
        first, second = (list_names([repr(names[number]) for number in part]) for part in (trained, tested))
        raise ConfigError(
            f"{source}: found the classes {first} for training and {second} for testing; some must be the same: spell "
            "them alike, or set `targets: numbers` if they are quantities"
        )
