"""Choose the columns of a table: the targets, the inputs, and those that are not used."""

import json
import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from decentral import config
from decentral.data.table import Array, Table, find_missing, is_text, is_whole, list_names
from decentral.errors import ConfigError, suggest_name

LABEL_NAMES = ("label", "target", "class", "y")
ROW_NAMES = ("id", "index", "rowid", "rownames", "unnamed0", "idx", "row", "rownumber", "no", "nr")
"""Names of columns that name the rows if no value repeats, as do those whose last word is `id`."""

LONG_COUNT = 200
"""Rows from which a column that counts from any number is taken for their numbers; shorter ones may be years."""

MIN_CLASS_ROWS = 5
"""Mean number of consecutive rows with one target, from which a table counts as sorted by class."""

MIN_STEPS = 19
"""Changes in one direction, from which a column of such a table counts as following the rows."""

MAX_LISTED = 12
NUMBERS_ROWS, EMPTY = "it numbers or names the rows", "it is empty"


class ColumnChoice(NamedTuple):
    """What the columns of a table are used for."""

    label: str
    inputs: list[str]
    unused: dict[str, str]  # the reason for each other column


def choose_columns(
    train: Table, test: Table | None, label: str | int | None, section: config.TableFile | config.DataFolder
) -> ColumnChoice:
    """Choose the targets and inputs of a table.

    Args:
        train: table with the training samples.
        test: table with the test samples; None if there is none.
        label: column with the targets; found by its name if None.
        section: the experiment's section `data`.

    Raises:
        ConfigError: a column does not exist, there is no input, or an input may only number the rows.
    """
    source = section.name
    target = _find_label(train, label, source)
    unused = {find_column(train, name, source, "exclude"): "excluded" for name in section.exclude}
    unused.pop(target, None)
    left = [name for name in train.columns if name != target and name not in unused]
    if not left:
        raise ConfigError(f"{source}: found no column beside {target!r}; expected at least one input")
    readable = [name for name in left if _is_readable(train, name)]
    included = find_included(train, section)
    if conflicts := [name for name in included if name not in left]:
        raise ConfigError(f"{source}: {conflicts[0]!r} is excluded, or has the targets; remove it from `include`")
    doubted = [name for name in readable if name not in included]
    useless = {name: reason for name in doubted if (reason := find_no_use(train, test, name))}
    if pictures := [name for name in readable if train.columns[name].ndim > 2]:
        useless = {name: "images are the only input" for name in left if name != pictures[0]}
    if len(useless) < len(left):
        unused |= useless
    elif not section.predates_checks and (numbering := [name for name in left if useless[name] == NUMBERS_ROWS]):
        raise ConfigError(
            f"{source}: found no input but {list_names(numbering)}, which numbers the rows; add one, or set "
            f"`include: {_format_list(numbering)}` if that is a measurement"
        )
    inputs = [name for name in left if name not in unused]
    for name in (*inputs, target):
        if test is not None and name not in test.columns:
            raise ConfigError(
                f"the test samples of {source} have no column {name!r}; found {list_columns(test)}; give them the "
                "columns of the training rows, or remove `test` to hold out some of these"
            )
    choice = ColumnChoice(target, inputs, unused)
    if not section.predates_checks:
        _refuse_ordered(train, choice, doubted, section)
    return choice


def find_included(table: Table, section: config.TableFile | config.DataFolder) -> list[str]:
    """Return the names of the columns in a section's `include`; raise ConfigError if one does not exist."""
    return [find_column(table, name, section.name, "include") for name in section.include]


def _refuse_ordered(
    table: Table, choice: ColumnChoice, doubted: Sequence[str], section: config.TableFile | config.DataFolder
) -> None:
    """Raise ConfigError if one of the `doubted` inputs follows the order of the rows, which may tell the targets."""
    is_sorted = _is_readable(table, choice.label) and _is_sorted_by_class(table.columns[choice.label])
    if not is_sorted and len(choice.inputs) == 1:  # as in a curve over the years
        return
    follows_rows = _is_ordered if is_sorted else _rises
    if ordered := [name for name in choice.inputs if name in doubted and follows_rows(table.columns[name])]:
        excluded, included = (_format_list([*names, *ordered]) for names in (section.exclude, section.include))
        raise ConfigError(
            f"{section.name}: found values that only rise or only fall from row to row in {list_names(ordered)}, like "
            f"row numbers, which may reveal the targets; set `exclude: {excluded}`, or `include: {included}` if they "
            "are measurements"
        )


def _format_list(names: Sequence[str | int]) -> str:
    """Return names of columns as a list in YAML."""
    plain = (str(name) if re.fullmatch(r"-?\d+|[A-Za-z_][\w ]*", str(name)) else json.dumps(name) for name in names)
    return f"[{', '.join(plain)}]"


def _find_label(table: Table, label: str | int | None, source: str) -> str:
    if label is not None:
        return find_column(table, label, source, "label")
    found = [name for name in table.columns if simplify(name) in LABEL_NAMES] or list(table.class_names)
    if len(found) == 1:
        return found[0]
    columns = list_columns(table)
    if found:
        raise ConfigError(f"{source}: {', '.join(found)} may be the targets; set label to one, and exclude the others")
    if not table.has_names:
        raise ConfigError(f"{source}: its columns have no names; set label to the number of one: {columns}")
    raise ConfigError(f"{source}: no column is called {', '.join(LABEL_NAMES)}; set label to one of {columns}")


def has_column(table: Table, wanted: str | int) -> bool:
    """Return whether `find_column` finds a column."""
    try:
        find_column(table, wanted, "", "")
    except ConfigError:
        return False
    return True


def find_column(table: Table, wanted: str | int, source: str, key: str) -> str:
    """Return the name of the column that the user means by a key of the experiment; raise ConfigError if none."""
    names = list(table.columns)
    if str(wanted) in names:
        return str(wanted)
    if isinstance(wanted, int) and -len(names) <= wanted < 0:
        return names[wanted]
    alike = [name for name in names if simplify(name) == simplify(str(wanted))]
    if len(alike) == 1:
        return alike[0]
    hint = suggest_name(str(wanted), names) if table.has_names else ""
    hint = hint if hint.endswith("?") else f"; found {list_columns(table)}"
    raise ConfigError(f"{source}: no column {str(wanted)!r} for {key}{hint}")


def simplify(name: str) -> str:
    """Return a name in lower case without signs between letters."""
    return re.sub(r"[\W_]", "", name.lower())


def list_columns(table: Table) -> str:
    """List the columns for an error; those without names with their first values."""
    names = [name if table.has_names else f"{name} ({str(table.columns[name][0])[:20]})" for name in table.columns]
    return list_names([name for name in names if name], MAX_LISTED)


def _is_readable(table: Table, name: str) -> bool:
    """Return whether models take the type of a column; `column_checks` reports those that they do not."""
    try:
        table.columns[name]
    except ConfigError:
        return False
    return True


def find_no_use(train: Table, test: Table | None, name: str) -> str | None:
    """Return why a column is no input, if so. Numbers of rows would tell the class if these are sorted by it."""
    values, plain = train.columns[name], simplify(name)
    if values.ndim > 1:
        return None
    if find_missing(values[:1]).all() and find_missing(values).all():
        return EMPTY
    if train.has_names and not plain and name == next(iter(train.columns)):
        return NUMBERS_ROWS
    if not is_text(values) and not is_whole(np.nan_to_num(values[:LONG_COUNT])):
        return None
    if (missing := find_missing(values)).any():  # as in a last row of sums
        values = values[~missing]
    if not is_text(values) and not is_whole(values):
        return None
    if re.fullmatch(r"unnamed0\d?", plain) or _counts_rows([values]):
        return NUMBERS_ROWS
    has_more = test is not None and name in test.columns and _is_readable(test, name)
    if test is not None and has_more and _counts_rows([values, test.columns[name]]):
        return NUMBERS_ROWS
    is_id = plain in ROW_NAMES or re.search(r"([\W_](?i:id)|[a-z]I[dD])$", name) is not None
    if is_id and len(set(values.tolist())) == len(values) > 1:
        return NUMBERS_ROWS
    if plain.endswith("id") and values.dtype.kind in "iu" and (np.diff(values) == 1).all():
        return NUMBERS_ROWS
    return None


def _counts_rows(parts: Sequence[Array]) -> bool:
    """Return whether the parts of a column together have each of N consecutive whole numbers once, in any order."""
    if any(is_text(part) or part.ndim > 1 for part in parts):
        return False
    values = np.concatenate(parts)
    first, count = values.min().item(), len(values)
    if count < 3 or values.max().item() - first != count - 1 or not (first in (0, 1) or count >= LONG_COUNT):
        return False
    return bool((np.diff(np.sort(values)) == 1).all())


def _is_sorted_by_class(targets: Array) -> bool:
    """Return whether the rows of each of a few classes follow each other."""
    if targets.ndim > 1:
        return False
    starts = targets[np.append(True, targets[1:] != targets[:-1])]
    return 1 < len(starts) <= len(targets) // MIN_CLASS_ROWS and len(set(starts.tolist())) == len(starts)


def _is_ordered(values: Array) -> bool:
    """Return whether many different numbers only rise or only fall, as invoice numbers and times of entry do."""
    if values.ndim > 1 or is_text(values):
        return False
    values = values[~find_missing(values)]
    rises, falls = np.count_nonzero(values[1:] > values[:-1]), np.count_nonzero(values[1:] < values[:-1])
    return bool(min(rises, falls) == 0 and max(rises, falls) >= MIN_STEPS)


def _rises(values: Array) -> bool:
    """Return whether a long column has whole numbers that rise throughout, as in a selection of numbered rows."""
    is_long = values.ndim == 1 and len(values) >= LONG_COUNT // 2 and not is_text(values)
    return is_long and bool((values[1:] > values[:-1]).all()) and is_whole(values)
