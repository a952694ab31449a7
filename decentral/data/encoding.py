"""The encoding of a table: how its rows become a model's inputs, and the model's outputs classes or numbers."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from math import prod
from typing import Any, Literal

import numpy as np
import torch
from pydantic import BaseModel, ConfigDict, Field
from torch import Tensor

from decentral.data.outputs import PredictionFormat, list_tensors
from decentral.data.standardization import apply_standardization
from decentral.data.table import Array, Dialect, Table, convert_to_text, index_texts, list_names
from decentral.errors import ConfigError, Notice

BLOCK_NUMBERS = 1 << 16
"""Numbers that are standardized at a time, in float64."""

MAX_LINES, MAX_NAMES = 12, 10
"""Limits of the description of a table, and of the names in one of its lines."""


class ColumnNotice(Notice):
    """Says what became of some columns of a table."""


class UnitWarning(UserWarning):
    """A column seems to have different units at different sites."""


class _Document(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, use_attribute_docstrings=True, defer_build=True)


class ColumnEncoding(_Document):
    """What becomes of one column. An input is `(value - mean) / deviation`."""

    name: str
    kind: Literal["targets", "numbers", "pixels", "categories", "images", "unused"]
    reason: str | None = None
    """Why the column is not used."""
    shape: list[int] = Field([])
    """Shape of the inputs that it gives for one row."""
    categories: list[str] = Field([])
    """Texts, each of which has an input whose value is 1 in its rows and 0 in the others."""
    mean: list[float] = Field([])
    """For each input, or each channel of images."""
    deviation: list[float] = Field([])
    fill: list[float] | str | None = None
    """What takes the place of a missing value: the means, or the most frequent text."""
    filled: int = 0
    """Rows of the table in which it did."""

    def expand(self, values: Array) -> Array:
        """Return a column's values `(N, *shape)` before they are standardized; an unknown text gives only zeros."""
        if self.kind == "categories":
            texts, known = convert_to_text(values), {text: index for index, text in enumerate(self.categories)}
            indices = defaultdict(lambda: -1, known | {"": known.get(str(self.fill), -1)})
            return np.asarray(index_texts(texts, indices)[:, None] == np.arange(len(known))).view(np.uint8)
        numbers = arrange_images(values) if self.kind == "images" else values.reshape(len(values), -1)
        if numbers.dtype.kind == "f" and self.fill is not None and (missing := np.isnan(numbers)).any():
            return np.where(missing, np.reshape(self.fill, (-1, *[1] * (numbers.ndim - 2))), numbers)
        return numbers

    def describe(self) -> str:
        """Describe an input or an unused column, without its name."""
        if self.kind == "unused":
            return f"not used ({self.reason})"
        size = " x ".join(map(str, self.shape))
        text = {
            "numbers": "numbers, standardized" if size == "1" else f"{size} numbers in each row, standardized",
            "pixels": "treated as pixels, with one common scale (whole numbers from 0 to 255)",
            "categories": f"{size} categories, an input for each ({list_names(self.categories, 4)})",
            "images": f"images of {size}, standardized by channel",
        }[self.kind]
        fill = repr(self.fill[:40]) if isinstance(self.fill, str) else "the mean"
        return f"{text}; {self.filled:,} missing filled with {fill}" if self.filled else text


class Encoding(_Document):
    """How the rows of a table become a model's inputs, and its outputs classes or numbers."""

    format: Literal[1] = 1
    source: str
    columns: list[ColumnEncoding]
    """All columns of the table in its order, which is that of the inputs."""
    classes: list[int] | list[str] | None
    """The class of each output; null if the targets are numbers."""
    target_shape: list[int]
    """Shape of the targets of one row."""
    target_mean: float = 0.0
    """The model is trained to give `(target - target_mean) / target_deviation`."""
    target_deviation: float = 1.0
    dtype: Literal["float32", "float64"]
    missing: Literal["drop", "fill"] | None
    has_names: bool
    """Whether the table names its columns."""
    dialect: Dialect | None
    """Encoding, separator and decimal sign of a text file."""
    size: int | None
    """Height and width to which images are scaled."""
    is_earlier: bool = False
    """Whether the model was trained under release 0.1, which could take a decimal comma for one of thousands."""
    notes: list[str] = Field([])
    """What else is to be said of the table, such as rows that were left out."""

    @property
    def inputs(self) -> list[ColumnEncoding]:
        """The columns that give inputs."""
        return [column for column in self.columns if column.kind not in ("targets", "unused")]

    @property
    def sample_shape(self) -> tuple[int, ...]:
        """Shape of the inputs of one row."""
        return sum(column.shape[0] for column in self.inputs), *self.inputs[0].shape[1:]

    @property
    def outputs(self) -> int:
        """Number of outputs of the model."""
        return prod(self.target_shape) if self.classes is None else len(self.classes)

    def encode_table(self, table: Table) -> Tensor:
        """Return the inputs `(N, *sample_shape)` of a table whose columns have the right names and types."""
        dtype = getattr(torch, self.dtype)
        inputs = torch.empty((len(table), *self.sample_shape), dtype=dtype, device="cpu")
        widths = [column.shape[0] for column in self.inputs]
        for column, part in zip(self.inputs, torch.split(inputs, widths, 1), strict=True):
            numbers, rows = column.expand(table.columns[column.name]), max(1, BLOCK_NUMBERS // prod(column.shape))
            statistics = torch.tensor([column.mean, column.deviation], dtype=torch.float64, device="cpu")
            mean, deviation = statistics.view(2, -1, *[1] * (len(column.shape) - 1))
            for start in range(0, len(table), rows):
                block = torch.from_numpy(numbers[start : start + rows].astype(np.float64))
                part[start : start + rows] = apply_standardization(block, mean, deviation, dtype)
        return inputs

    def decode(self, outputs: Any) -> Array:
        """Return the most likely classes for a model's outputs, or numbers in the units of the targets: `(N, ...)`.

        Raises:
            ConfigError: the outputs are not those of such a model.
        """
        outputs = torch.from_numpy(outputs) if isinstance(outputs, np.ndarray) else outputs
        prediction_format = PredictionFormat(None if self.classes is None else len(self.classes), True)
        first = next(list_tensors(outputs), torch.empty(1, device="cpu"))
        targets = torch.empty((len(first), *self.target_shape), device="meta")
        if (prediction := prediction_format.find(outputs, targets)) is None:
            raise ConfigError(f"found outputs of shape {tuple(first.shape)}; required: (rows, {self.outputs})")
        prediction = prediction_format.align(prediction, targets).detach().cpu()
        if self.classes is None:
            return np.asarray(self.unscale(prediction.double()).numpy())
        classes = np.array(self.classes, object if isinstance(self.classes[0], str) else None)
        if sorted(names := [str(name).lower() for name in self.classes]) == ["false", "true"]:
            classes = np.array(names) == "true"  # the text "False" would count as true
        return np.asarray(classes[prediction.argmax(-1).numpy()])

    def unscale(self, numbers: Tensor) -> Tensor:
        """Return predictions or scaled targets in the units of the table."""
        is_scaled = (self.target_mean, self.target_deviation) != (0, 1)
        return numbers.double() * self.target_deviation + self.target_mean if is_scaled else numbers

    def describe_columns(self) -> dict[str, str]:
        """Describe what becomes of each column, by its name."""
        if self.classes is not None:
            targets = f"the targets, {len(self.classes):,} classes ({list_names(self.classes, 4)})"
        elif (self.target_mean, self.target_deviation) == (0, 1):
            targets = "the targets, numbers as they are"
        else:
            targets = (
                f"the targets, numbers with mean {self.target_mean:.4g} and standard deviation "
                f"{self.target_deviation:.4g}, standardized for training; losses are reported in their own units"
            )
        return {column.name: targets if column.kind == "targets" else column.describe() for column in self.columns}

    def summarize(self) -> dict[str, Any]:
        """Describe the table as a JSON document, with an entry for each column."""
        descriptions = self.describe_columns()
        columns = [
            {"name": c.name, "kind": c.kind, "inputs": prod(c.shape or [0]), "description": descriptions[c.name]}
            for c in self.columns
        ]
        return {"source": self.source, "notes": self.notes, "columns": columns}

    def describe(self) -> list[str]:
        """Describe the table in a few lines; columns of which the same becomes share one."""
        groups = defaultdict(list)
        for name, description in self.describe_columns().items():
            groups[description].append(name or "the unnamed column")
        lines = [f"{_list_columns(names, self.has_names)}: {text}" for text, names in self._merge_groups(groups)]
        return [f"{self.source}: {line}" for line in (*self.notes, *lines)]

    def _merge_groups(self, groups: dict[str, list[str]]) -> Iterator[tuple[str, list[str]]]:
        """Yield the groups; if there are many, all inputs of one kind are one."""
        if len(groups) > MAX_LINES:
            for kind in ("numbers", "categories", "pixels"):
                if columns := [column for column in self.columns if column.kind == kind]:
                    for column in columns:
                        groups.pop(column.describe(), None)
                    text = "numbers, standardized" if kind == "numbers" else kind
                    text += f", {sum(column.shape[0] for column in columns):,} inputs in all"
                    filled = sum(column.filled for column in columns)
                    yield text + f"; {filled:,} missing filled" * bool(filled), [column.name for column in columns]
        yield from groups.items()


def _list_columns(names: Sequence[str], has_names: bool) -> str:
    if len(names) > MAX_NAMES:
        return f"{len(names):,} columns ({list_names(names[:3])}, ..., {list_names(names[-1:])})"
    return ("" if has_names else "column " if len(names) == 1 else "columns ") + list_names(names, MAX_NAMES)


def arrange_images(images: Array) -> Array:
    """Return images `(N, C, H, W)` from `(N, H, W)` or `(N, H, W, C)`."""
    if images.ndim == 3:
        return images[:, None]
    channels = (1, 3, 4)
    if images.ndim == 4 and images.shape[3] in channels and images.shape[1] not in channels:
        return np.ascontiguousarray(images.transpose(0, 3, 1, 2))
    return images
