"""The origins of a table's rows, such as sites, which a column names and by which it is split among nodes."""

import warnings
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from decentral import config
from decentral.data.column_choice import (
    NUMBERS_ROWS,
    ColumnChoice,
    choose_columns,
    find_column,
    find_included,
    find_no_use,
)
from decentral.data.dataset import Data, Site
from decentral.data.table import Array, Table, convert_to_text, find_missing, index_texts, is_text, list_names
from decentral.errors import ConfigError, Notice, locate_at


def choose_with_origin(
    train: Table,
    test: Table | None,
    label: str | int | None,
    section: config.TableFile | config.DataFolder,
    origin: str | int | None,
) -> tuple[ColumnChoice, str | None]:
    """Return what `choose_columns` does, without the column `origin` among the inputs, and that column's name.

    Raises:
        ConfigError: it does not exist, has the targets, or lacks a value.
    """
    if origin is None:
        return choose_columns(train, test, label, section), None
    at = ("partition", "column")
    with locate_at(at):
        name = find_column(train, origin, section.name, "the partition")
    choice = choose_columns(train, test, label, section.model_copy(update={"exclude": [*section.exclude, name]}))
    if name == choice.label:
        raise ConfigError(f"{name!r} has the targets; give the column that names the sites, or use shards", at)
    for table, source in [(train, section.name)] + ([] if test is None else [(test, "the test samples")]):
        if name not in table.columns or table.columns[name].ndim > 1:
            raise ConfigError(f"{source}: required: a column {name!r} with one name or number in each row", at)
        if (missing := find_missing(table.columns[name])).any():
            where = table.describe_row(int(missing.argmax()))
            raise ConfigError(f"{source}: column {name!r} has no value in {where}; give every row one", at)
    numbers = number_origins(train.columns[name])[0]
    included = find_included(train, section)
    largest = train.select(numbers == np.bincount(numbers).argmax())  # each origin may number its rows from 1
    with suppress(ConfigError):  # of a column that cannot be read, which `check_columns` reports
        naming = [each for each in choice.inputs if find_no_use(largest, None, each) == NUMBERS_ROWS]
        naming = [each for each in naming if each not in included]
        if inputs := [each for each in choice.inputs if each not in naming]:
            choice = ColumnChoice(choice.label, inputs, choice.unused | dict.fromkeys(naming, NUMBERS_ROWS))
    return choice._replace(unused=choice.unused | {name: "it splits the rows among the nodes"}), name


def number_origins(values: Array) -> tuple[Array, list[str]]:
    """Return the number of each row's origin `(N,)`, and the origins' names, sorted."""
    names = sorted(set(values.tolist())) if is_text(values) else convert_to_text(np.unique(values)).tolist()
    return index_texts(convert_to_text(values), {name: number for number, name in enumerate(names)}), names


def add_origins(data: Data, train: Array, test: Array) -> Data:
    """Return the data with the origins in a column of its training and test rows."""
    parts = (train, test) if is_text(train) == is_text(test) else map(convert_to_text, (train, test))
    numbers, names = number_origins(np.concatenate(list(parts)))
    both = torch.from_numpy(numbers)
    return replace(data, origins=both[: len(train)], test_origins=both[len(train) :], origin_names=names)


def add_sites(data: Data, shards: Sequence[Tensor]) -> Data:
    """Give each node the test samples of the origins that it trains on, if these are known and all nodes get some."""
    if data.origins is None or data.test_origins is None or data.origin_names is None:
        return data
    sites = []
    for shard in shards:
        own = torch.unique(data.origins[shard])
        name = list_names([data.origin_names[origin] for origin in own.tolist()], 3)
        sites.append(Site(name, torch.isin(data.test_origins, own).nonzero().flatten()))
    if lacking := [site.name for site in sites if not len(site.test)]:
        problem = f"{list_names(lacking)} has no test samples"
    elif others := len(data.test_origins) - sum(len(site.test) for site in sites):
        problem = f"{others:,} test samples have an origin that no node trains on"
    else:
        return replace(data, sites=tuple(sites))
    warnings.warn(f"{problem}, so every node is tested on those of all", Notice, stacklevel=2)
    return data
