"""The table of one site, which only the process of its node reads."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral import config
from decentral.config.data import NODE
from decentral.data.column_checks import FEW_NUMBERS, check_columns, list_categories
from decentral.data.column_choice import choose_columns, has_column
from decentral.data.column_targets import read_column_targets
from decentral.data.data_files import resolve_path
from decentral.data.encoding import Encoding
from decentral.data.file_data import read_tables
from decentral.data.raw_images import draw_test_samples
from decentral.data.site_columns import CommonColumns, SiteColumns, describe_columns, match_names
from decentral.data.site_sums import MIN_VALUES, SiteSums, compute_sums
from decentral.data.spellings import apply_spellings
from decentral.data.table import Array, LazyColumns, Table, convert_to_text, index_texts, is_text, is_whole
from decentral.data.table_data import drop_incomplete_rows, scale_targets
from decentral.data.targets import TargetKind
from decentral.errors import ConfigError


class SiteTable:
    """The rows of a node. Its methods are the steps of the agreement, in their order; errors are ConfigErrors.

    Args:
        folder: where relative paths start.
        kind: the experiment's `targets`.
    """

    _train: Table
    _test: Table | None

    def __init__(self, section: config.TableFile, node: int, folder: Path, kind: TargetKind | None) -> None:
        test = section.test and Path(str(section.test).replace(NODE, str(node)))
        self.section = section.model_copy(update={"name": section.name.replace(NODE, str(node)), "test": test})
        self.notes: list[str] = []
        self._folder, self._kind = folder, kind

    @property
    def absent_file(self) -> str | None:
        """The first of its files that does not exist."""
        paths = [self.section.name, *([str(self.section.test)] if self.section.test else [])]
        return next((path for path in paths if not resolve_path(self._folder, path).exists()), None)

    def read(self) -> SiteColumns:
        """Read the files, and describe their columns."""
        self._train, self._test, label, _ = read_tables(self.section, self._folder)
        excluded = [name for name in self.section.exclude if has_column(self._train, name)]
        choice = choose_columns(self._train, self._test, label, self.section.model_copy(update={"exclude": excluded}))
        if (labels := self._train.columns[choice.label]).size > len(labels):
            raise ConfigError(f"{self.section.name}: found several targets in each row; with local data, give one")
        self._train = _flatten(self._train, choice.label)
        self._test = None if self._test is None else _flatten(self._test, choice.label)
        check_columns(self._train, self._test, choice, self.section, self._kind)  # so that a slip is no kind of column
        self._train, self._test = apply_spellings(self._train, self._test, [choice.label], choice.inputs, self.section)
        self._columns = describe_columns(self._train, choice, excluded)
        return self._columns

    def sum_up(self, common: CommonColumns) -> SiteSums:
        """Check the values of the common columns, set the test rows aside, and return the sums."""
        choice, section = common.choice, self.section
        names = match_names(list(self._columns.columns), [*choice.inputs, choice.label])
        train = _adapt(self._train, names, common, section.name)
        test = None if self._test is None else _adapt(self._test, names, common, section.name)
        check_columns(train, test, choice, section, self._kind)
        train, test, self.notes = drop_incomplete_rows(train, test, choice, section)
        self.notes += [f"not used: {note}" for note in train.notes]
        classes = self._number_classes(train.columns[choice.label], common)
        if test is None:
            held_out = draw_test_samples(classes, section.test_fraction)
            train, test = train.select(~held_out), train.select(held_out)
        else:
            self._number_classes(np.concatenate([train.columns[choice.label], test.columns[choice.label]]), common)
        if len(train) < MIN_VALUES or not len(test):
            found = f"found {len(train)} rows for training and {len(test)} for testing"
            raise ConfigError(f"{section.name}: {found}; required: {MIN_VALUES} and 1 at each node")
        self._train, self._test = train, test
        return compute_sums(train, test, common)

    def _number_classes(self, labels: Array, common: CommonColumns) -> Array:
        """Return the number of each row's class at this site, 0 without classes; refuse what cannot be classes."""
        if common.targets == "numbers":
            return np.zeros(len(labels), np.int64)
        if common.targets == "integers" and not is_whole(labels):
            raise ConfigError(f"found classes, but {self.section.name} has fractions; remove targets", ("targets",))
        # Their names are sent, and would be the targets of single rows.
        if (count := len(list_categories([labels]))) > max(2, len(labels) // 2):
            raise ConfigError(
                f"{self.section.name}: found {count:,} different targets in {len(labels):,} rows, too many for "
                "classes; set targets: numbers if they are quantities, or another label"
            )
        return read_column_targets(labels, labels[:1], "classes", torch.float64)[0].train.numpy()

    def describe_format(self) -> dict[str, Any]:
        """Return the fields of an encoding by which new rows are read as this site's were."""
        return {"has_names": self._train.has_names, "dialect": self._train.dialect}

    def encode(self, encoding: Encoding, label: str) -> list[Tensor]:
        """Return the training inputs and targets, and the test inputs and targets."""
        assert self._test is not None
        numbers = {str(name): number for number, name in enumerate(encoding.classes or ())}
        known = {column.name: column.categories for column in encoding.inputs if column.categories}
        parts = []
        for table in _respell([self._train, self._test], known | ({label: list(numbers)} if numbers else {})):
            inputs, labels = encoding.encode_table(table), table.columns[label]
            if encoding.classes is None:
                parts += [inputs, scale_targets(labels, encoding).to(inputs.dtype)]
            else:
                parts += [inputs, torch.from_numpy(index_texts(labels, numbers))]
        return parts


def _respell(tables: list[Table], known: dict[str, list[str]]) -> list[Table]:
    """Return a site's tables with the texts of some columns as they are known to all sites."""
    columns = [dict(table.columns) for table in tables]
    for name, texts in known.items():
        spellings = match_names(list_categories(each[name] for each in columns), texts) | {"": ""}
        for each in columns:
            each[name] = np.array([spellings[text] for text in convert_to_text(each[name]).tolist()], object)
    return [replace(table, columns=each) for table, each in zip(tables, columns, strict=True)]


def _flatten(table: Table, label: str) -> Table:
    """Return a table whose targets are `(N,)`, with their names if the file has these apart."""
    labels = table.columns[label].reshape(len(table))
    if (names := table.class_names.get(label)) is not None:
        is_known = (labels >= 0) & (labels < len(names))
        labels = np.array([*names, ""], object)[np.where(is_known, labels, -1).astype(np.int64)]
    columns = LazyColumns(table.columns, lambda name: labels if name == label else table.columns[name])
    return replace(table, columns=columns)


def _adapt(table: Table, names: dict[str, str], common: CommonColumns, source: str) -> Table:
    """Return a table with the common names of its columns, and with text in those that have text at some site."""
    own = {name: spelling for spelling, name in names.items()}
    label, inputs, _ = common.choice
    texts = [name for name in inputs if name not in common.shapes] + [label] * (common.targets == "text")
    if absent := [own[name] for name in inputs if own[name] not in table.columns]:
        raise ConfigError(f"the test samples of {source} have no column {absent[0]!r}; add it")
    columns = {name: table.columns[own[name]] for name in (*inputs, label)}
    for name in texts:
        if not is_text(columns[name]) and len(list_categories([columns[name]])) > FEW_NUMBERS:
            raise ConfigError(f"{source}: column {name!r} has numbers, but text at another node; write it alike")
    return replace(table, columns=columns | {name: convert_to_text(columns[name]) for name in texts})
