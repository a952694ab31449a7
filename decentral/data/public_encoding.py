"""Load a table whose encoding comes from its test rows alone (`standardize_by: test`), as differential privacy needs.

The test file decides the columns, their scales and categories, and the classes. Each training row is then encoded by
itself, like a new row for a trained model, so that it changes neither another sample nor the encoding.
"""

import warnings
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from decentral import config
from decentral.config.text_spellings import DECIMAL_SIGNS
from decentral.data.column_choice import ColumnChoice, find_column
from decentral.data.data_files import digest_files, resolve_path
from decentral.data.dataset import Data
from decentral.data.encoding import Encoding
from decentral.data.file_data import find_table_file, read_table_file, read_tables
from decentral.data.origins import add_origins
from decentral.data.raw_rows import match_texts
from decentral.data.readers.arrow_tables import list_parts
from decentral.data.readers.text_tables import Expected
from decentral.data.table import LazyColumns, Table, convert_to_text, find_missing, index_texts, is_text
from decentral.data.table_data import build_table_data, drop_incomplete_rows, report_encoding, scale_targets
from decentral.data.targets import TargetKind
from decentral.errors import ConfigError


def load_by_test_rows(
    section: config.TableFile, folder: Path, dtype: torch.dtype, kind: TargetKind | None, origin: str | int | None
) -> Data:
    """Load a table and its test file; the arguments are those of `load_data`.

    Raises:
        ConfigError: there is no test file, a file is at fault, or the training rows do not fit the test rows.
    """
    if section.test is None:
        raise ConfigError(
            "standardize_by: test publishes the scales and categories of the test rows, so it needs a "
            "separate file of public or made-up rows; give that file as `test`",
            (*section.path, "standardize_by"),
        )
    public = section.model_copy(update={"name": str(section.test), "test": None})
    test, _, label, (test_path,) = read_tables(public, folder)
    with warnings.catch_warnings(action="ignore"):  # they would call the test rows training rows
        data = build_table_data(test, None, label, public, dtype, kind, origin, holds_out=False)
    assert data.encoding is not None
    encoding = data.encoding
    path = find_table_file(resolve_path(folder, section.name))
    train, target = _read_training_rows(path, section, encoding)
    rows = f"{len(train):,} rows for training, encoded by the {len(data.test_inputs):,} test rows of {public.name}"
    columns = [column.model_copy(update={"filled": 0}) for column in encoding.columns]
    encoding = encoding.model_copy(update={"source": section.name, "notes": [rows], "columns": columns})
    report_encoding(encoding)
    targets = _encode_targets(train, target, encoding, data, section)
    versions = {file.name: digest_files(list_parts(file)) for file in (path, test_path)}
    inputs = encoding.encode_table(train)
    data = replace(data, train_inputs=inputs, train_targets=targets, encoding=encoding, versions=versions)
    if origin is None:
        return data
    assert data.test_origins is not None
    test_origins = np.array(data.origin_names, object)[data.test_origins.numpy()]
    return add_origins(data, train.columns[find_column(train, origin, section.name, "the partition")], test_origins)


def _read_training_rows(path: Path, section: config.TableFile, encoding: Encoding) -> tuple[Table, str]:
    """Return the rows that `missing` keeps, with the columns and types of an encoding, and the targets' column."""
    names = [column.name for column in encoding.columns] if encoding.has_names else []
    target = next(column.name for column in encoding.columns if column.kind == "targets")
    categories = [column for column in encoding.inputs if column.kind == "categories"]
    texts = [column.name for column in categories]
    expected = Expected(names, texts, encoding.dialect)
    decimal = DECIMAL_SIGNS.get(section.decimal)
    table = read_table_file(path, target, section.size, section.encoding, expected, decimal=decimal)[0]
    inputs = [column.name for column in encoding.inputs]
    for name in (*inputs, target):
        if name not in table.columns:
            raise ConfigError(f"{section.name} has no column {name!r}; give it the columns of {section.test}")
        values = table.columns[name]
        may_be_text = name in texts or (name == target and encoding.classes is not None)
        if is_text(values) and not may_be_text:
            raise ConfigError(f"{section.name}: column {name!r} has text; required: numbers, as in {section.test}")
        if name in table.ambiguous:
            row, cell = table.ambiguous[name]
            found = f"column {name!r} has {cell} in {table.describe_row(row)}"
            raise ConfigError(f"{section.name}: {found}; set `decimal: point` or `decimal: comma`")
        if section.missing is None and (missing := find_missing(values)).any():
            where = table.describe_row(int(missing.argmax()))
            raise ConfigError(f"{section.name}: column {name!r} has no value in {where}; set missing: drop or fill")
    table = drop_incomplete_rows(table, None, ColumnChoice(target, inputs, {}), section)[0]
    with warnings.catch_warnings(action="ignore"):  # they would quote the rare categories, also into logs
        matched = {column.name: match_texts(table.columns[column.name], column) for column in categories}
    columns = LazyColumns(table.columns, lambda name: matched.get(name, table.columns[name]))
    return replace(table, columns=columns), target


def _encode_targets(train: Table, name: str, encoding: Encoding, public: Data, section: config.TableFile) -> Tensor:
    """Return the targets of the training rows, by the classes or the scale of the test rows."""
    labels = train.columns[name]
    if public.classes is None:
        return scale_targets(labels, encoding).to(getattr(torch, encoding.dtype))
    if labels.ndim > 1:
        raise ConfigError(f"{section.name}: found several classes in each row; standardize_by: test requires one")
    texts = np.array(train.class_names[name], object)[labels] if name in train.class_names else convert_to_text(labels)
    known = {str(text): number for number, text in enumerate(encoding.classes or ())}
    numbers = index_texts(texts, defaultdict(lambda: -1, known))
    if (numbers < 0).any():
        unknown = str(texts[numbers.argmin()])
        raise ConfigError(f"{section.name}: found the class {unknown!r}; add a row of each class to {section.test}")
    return torch.from_numpy(numbers)
