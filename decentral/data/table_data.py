"""Turn a table into training and test samples, with the encoding that gave them."""

import warnings
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch

from decentral import config
from decentral.data.column_checks import check_columns, check_test_classes
from decentral.data.column_choice import ColumnChoice
from decentral.data.column_targets import describe_quantities, read_column_targets
from decentral.data.dataset import Data, build_data
from decentral.data.encoding import ColumnEncoding, ColumnNotice, Encoding
from decentral.data.encoding_fit import fit_inputs, fit_target_scale
from decentral.data.origins import add_origins, choose_with_origin, number_origins
from decentral.data.raw_images import draw_test_samples
from decentral.data.spellings import apply_spellings
from decentral.data.table import Array, LazyColumns, Table, find_missing, is_text, is_whole, list_names
from decentral.data.targets import TargetKind, TargetReading, Targets
from decentral.errors import ConfigError

Section = config.TableFile | config.DataFolder


def build_table_data(
    train: Table,
    test: Table | None,
    label: str | int | None,
    section: Section,
    dtype: torch.dtype,
    kind: TargetKind | None,
    origin: str | int | None = None,
    holds_out: bool = True,
) -> Data:
    """Build the Data of a table, and report what became of each column.

    Args:
        test: the test samples; part of the rows is held out if None.
        label: column with the targets; found by its name if None.
        kind: the experiment's `targets`.
        origin: column that names the origin of each row.
        holds_out: False makes all rows of a table without `test` both training and test samples.

    Raises:
        ConfigError: a column is absent or cannot be encoded, or there are too few rows.
    """
    choice, origin = choose_with_origin(train, test, label, section, origin)
    check_columns(train, test, choice, section, kind)
    names = [choice.label] if origin is None else [choice.label, origin]
    train, test = apply_spellings(train, test, names, choice.inputs, section)
    train, test, dropped = drop_incomplete_rows(train, test, choice, section)
    targets, classes = _read_targets(train, test, choice.label, dtype, kind)
    if test is None and not holds_out:
        test = train
        targets = targets._replace(test=targets.train)
    elif test is None:
        train, test, targets = _hold_out(train, targets, section, origin)
    elif classes is not None:
        check_test_classes(targets.train.numpy(), targets.test.numpy(), classes, section.name)
    encoding = _fit_encoding(train, test, choice, section, targets, classes, dtype, dropped)
    if (encoding.target_mean, encoding.target_deviation) != (0, 1):
        first, second = (scale_targets(table.columns[choice.label], encoding) for table in (train, test))
        targets = targets._replace(train=first.to(dtype), test=second.to(dtype))
    data = build_data(encoding.encode_table(train), encoding.encode_table(test), targets, classes)
    data = replace(data, encoding=encoding)
    report_encoding(encoding)
    return data if origin is None else add_origins(data, train.columns[origin], test.columns[origin])


def drop_incomplete_rows(
    train: Table, test: Table | None, choice: ColumnChoice, section: Section
) -> tuple[Table, Table | None, list[str]]:
    """Leave out the rows that `missing` does not keep; return also a note on them."""
    if section.missing is None:
        return train, test, []
    names = [choice.label] if section.missing == "fill" else [*choice.inputs, choice.label]
    kept, lacking, count = [], dict[str, int](), 0
    for table in [train] if test is None else [train, test]:
        is_dropped = np.zeros(len(table), bool)
        for name in names:
            if (missing := find_missing(table.columns[name])).any():
                is_dropped |= missing
                lacking[name] = lacking.get(name, 0) + int(missing.sum())
        if is_dropped.all():
            rows = "row" if table is train else "test row"
            raise ConfigError(
                f"{section.name}: every {rows} lacks one of {list_names(list(lacking))}; exclude columns that lack "
                "many values, or set `missing: fill` for inputs"
            )
        kept.append(table.select(~is_dropped) if is_dropped.any() else table)
        count += int(is_dropped.sum())
    columns = list_names([f"{name} ({rows:,})" for name, rows in lacking.items()])
    notes = [f"dropped {count:,} row{'s' * (count > 1)} without a value in {columns}"] if count else []
    if choice.label in lacking:
        kept = [_restore_whole_numbers(table, choice.label) for table in kept]
    return kept[0], None if test is None else kept[1], notes


def _restore_whole_numbers(table: Table, name: str) -> Table:
    """Return a table in which a column is of integers again, if only its missing values needed another type."""
    if not is_whole(table.columns[name]):
        return table
    whole = table.columns[name].astype(np.int64)
    return replace(table, columns=LazyColumns(table.columns, lambda key: whole if key == name else table.columns[key]))


def _read_targets(
    train: Table, test: Table | None, name: str, dtype: torch.dtype, kind: TargetKind | None
) -> tuple[Targets, list[str] | None]:
    """Return the targets in a column, and the names of their classes."""
    labels, names = train.columns[name], train.class_names.get(name)
    tested = test.columns[name] if test is not None else labels[:0] if is_text(labels) else labels
    is_open = kind is None and names is None and not is_text(tested)
    if not is_open or (reason := describe_quantities(labels)) is None:
        return read_column_targets(labels, tested, kind, dtype, names)
    targets = read_column_targets(labels, tested, "numbers", dtype)[0]
    description = f"{targets.reading.description}, since {reason} and `targets` is not set"
    return targets._replace(reading=TargetReading(description, is_given=False)), None


def _hold_out(table: Table, targets: Targets, section: Section, origin: str | None) -> tuple[Table, Table, Targets]:
    """Split the rows and their targets into those for training and for testing, alike for each class and origin."""
    has_class = targets.classes is not None and targets.train.ndim == 1
    labels = targets.train.numpy() if has_class else np.zeros(len(table), np.int64)
    if origin is not None:
        labels = labels + (targets.classes or 1) * number_origins(table.columns[origin])[0]
    held_out = draw_test_samples(labels, section.test_fraction)
    if not held_out.any() and len(table) > 1 and targets.classes == len(table):
        raise ConfigError(
            f"{section.name}: each of its {len(table)} rows has a class of its own; set targets: numbers if they "
            "are quantities"
        )
    if not held_out.any():
        raise ConfigError(f"{section.name}: found {len(table)} rows, too few to hold out any; add test")
    mask = torch.from_numpy(held_out)
    split = targets._replace(train=targets.train[~mask], test=targets.train[mask])
    return table.select(~held_out), table.select(held_out), split


def _fit_encoding(
    train: Table,
    test: Table,
    choice: ColumnChoice,
    section: Section,
    targets: Targets,
    classes: Sequence[str] | None,
    dtype: torch.dtype,
    notes: Sequence[str],
) -> Encoding:
    inputs = fit_inputs(train, test, choice.inputs)
    if section.size is not None and len(inputs[0].shape) != 3:
        raise ConfigError(f"{section.name} has no images; remove size", (*section.path, "size"))
    columns = {column.name: column for column in inputs}
    columns |= {name: ColumnEncoding(name=name, kind="unused", reason=why) for name, why in choice.unused.items()}
    columns[choice.label] = ColumnEncoding(name=choice.label, kind="targets")
    labels = train.columns[choice.label]
    is_named = is_text(labels) or is_text(test.columns[choice.label]) or choice.label in train.class_names
    numbers = (
        None if targets.classes is None else list(map(int, classes or range(targets.classes) if not is_named else ()))
    )
    mean, deviation = fit_target_scale(labels) if targets.classes is None else (0.0, 1.0)
    rows = f"{len(train):,} rows for training and {len(test):,} for testing"
    return Encoding(
        source=section.name,
        columns=[columns[name] for name in train.columns],
        classes=list(classes) if classes and is_named else numbers,
        target_shape=list(targets.train.shape[1:]),
        target_mean=mean,
        target_deviation=deviation,
        dtype="float64" if dtype == torch.float64 else "float32",
        missing=section.missing,
        has_names=train.has_names,
        dialect=train.dialect,
        size=section.size,
        notes=[rows, *notes, *([f"not used: {list_names(train.notes)}"] if train.notes else [])],
    )


def scale_targets(labels: Array, encoding: Encoding) -> torch.Tensor:
    """Return numbers to predict as the model is to give them, in float64."""
    scaled = (labels.astype(np.float64) - encoding.target_mean) / encoding.target_deviation
    return torch.from_numpy(scaled).reshape(-1, *encoding.target_shape)


def report_encoding(encoding: Encoding) -> None:
    """Report what became of each column."""
    for line in encoding.describe():
        warnings.warn(line, ColumnNotice, stacklevel=2)
