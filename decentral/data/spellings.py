"""Refuse or merge classes and categories that differ only in case, spaces, the form of letters, or a last period."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from unicodedata import normalize

import numpy as np

from decentral import config
from decentral.config.text_spellings import simplify_text
from decentral.data.table import Array, LazyColumns, Table, is_text, list_names
from decentral.errors import ConfigError

Section = config.TableFile | config.DataFolder


def group_spellings(texts: Iterable[str]) -> list[list[str]]:
    """Return the spellings of each text that has several, sorted."""
    groups = defaultdict(list)
    for text in sorted({*texts} - {""}):
        groups[simplify_text(text)].append(text)
    return [group for group in groups.values() if len(group) > 1]


def list_spellings(groups: Sequence[Sequence[str]]) -> str:
    """List the result of `group_spellings`, such as `'No' and 'no', 'Yes' and 'yes'`."""
    return list_names([" and ".join(map(repr, group)) for group in groups], 3)


def choose_spellings(texts: Iterable[str], place: str, section: Section) -> dict[str, str]:
    """Return the spelling that replaces each of the texts which `spellings` merges.

    Args:
        place: where the texts are, for errors.

    Raises:
        ConfigError: a text has several spellings, and the section does not say what that means.
    """
    if section.spellings == "keep" or (section.spellings is None and section.predates_checks):
        return {}
    groups = group_spellings(texts)
    # Both Unicode forms of an accented letter are the same letter.
    doubtful = [group for group in groups if len({normalize("NFC", text) for text in group}) > 1]
    if doubtful and section.spellings is None:
        raise ConfigError(
            f"{section.name}: found {list_spellings(doubtful)} in {place}; set `spellings: merge` if they mean the "
            "same, or else `spellings: keep`"
        )
    return {text: group[0] for group in groups for text in group[1:]}


def apply_spellings(
    train: Table, test: Table | None, names: Sequence[str], inputs: Sequence[str], section: Section
) -> tuple[Table, Table | None]:
    """Return the tables with the section's `spellings` applied. Raises as `choose_spellings`.

    Args:
        names: the columns of classes and of origins.
        inputs: the columns of inputs.
    """
    chosen = {}
    for name in (*names, *inputs):
        columns = [table.columns[name] for table in (train, test) if table is not None]
        texts = {text for values in columns if is_text(values) for text in values.ravel().tolist()}
        if name in inputs:  # codes of one letter, such as those of units, often differ in case alone
            texts = {text for text in texts if len(text) > 1}
        if spellings := choose_spellings(texts, f"column {name!r}", section):
            chosen[name] = spellings
    return _respell(train, chosen), None if test is None else _respell(test, chosen)


def _respell(table: Table, chosen: Mapping[str, Mapping[str, str]]) -> Table:
    respelled: dict[str, Array] = {}
    for name, spellings in chosen.items():
        if is_text(values := table.columns[name]):
            respelled[name] = np.array([spellings.get(text, text) for text in values.tolist()], object)
    columns = LazyColumns(table.columns, lambda name: respelled[name] if name in respelled else table.columns[name])
    return replace(table, columns=columns) if respelled else table
