"""The samples of one site as it would have them without the others: standardized by its own training rows."""

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from decentral.data.dataset import Data
from decentral.data.encoding import ColumnEncoding
from decentral.data.encoding_fit import fit_target_scale
from decentral.data.standardization import to_deviation
from decentral.data.table import Array


def isolate_site(data: Data, shard: Tensor, node: int) -> Data:
    """Return the training and test samples of one site of a table, on their own scale.

    The inputs and classes stay those of all sites, so that the same model fits. Pixels keep their common scale.

    Args:
        data: the samples of a table, with `encoding` and `sites`.
        shard: indices of the site's training samples.
    """
    assert data.encoding is not None
    site = data.select_site(node).select_training(shard)
    train_inputs, train_targets, test_inputs, test_targets = site.tensors
    columns = data.encoding.inputs
    widths = [column.shape[0] for column in columns]
    parts = zip(columns, torch.split(train_inputs, widths, 1), torch.split(test_inputs, widths, 1), strict=True)
    train_parts, test_parts = zip(*(_rescale_column(*part) for part in parts), strict=True)
    site = replace(site, train_inputs=torch.cat(train_parts, 1), test_inputs=torch.cat(test_parts, 1), shards=None)
    if data.classes is not None:
        return site
    mean, deviation = fit_target_scale(data.unscale(train_targets).double().numpy())

    def rescale(targets: Tensor) -> Tensor:
        return ((data.unscale(targets).double() - mean) / deviation).to(targets.dtype)

    encoding = data.encoding.model_copy(update={"target_mean": mean, "target_deviation": deviation})
    return replace(site, train_targets=rescale(train_targets), test_targets=rescale(test_targets), encoding=encoding)


def _rescale_column(column: ColumnEncoding, train: Tensor, test: Tensor) -> tuple[Tensor, Tensor]:
    """Return the training and test inputs `(N, k, ...)` of a column, standardized by the first."""
    if column.kind == "pixels":
        return train, test
    train_values, train_is_given = _restore_values(column, train)
    axes = (0, *range(2, train.ndim))
    counts = np.maximum(train_is_given.sum(axes, keepdims=True), 1)
    mean = train_values.sum(axes, keepdims=True, where=train_is_given) / counts
    variance = np.where(train_is_given, np.square(train_values - mean), 0).mean(axes, keepdims=True)
    deviation = to_deviation(variance, mean)
    is_known = train_is_given.any(axes, keepdims=True)

    def standardize(values: Array, is_given: Array) -> Tensor:
        return torch.from_numpy(np.where(is_given & is_known, (values - mean) / deviation, 0)).to(train.dtype)

    return standardize(train_values, train_is_given), standardize(*_restore_values(column, test))


def _restore_values(column: ColumnEncoding, inputs: Tensor) -> tuple[Array, Array]:
    """Return a column's inputs in the units of the table, and which of them were not missing there."""
    shape = (-1, *[1] * (inputs.ndim - 2))
    standardized = inputs.double().numpy()
    values = standardized * np.reshape(column.deviation, shape) + np.reshape(column.mean, shape)
    # A missing number was filled with the mean of all sites, which is exactly 0 as an input.
    has_filled_numbers = column.filled > 0 and column.kind != "categories"
    return values, standardized != 0 if has_filled_numbers else np.ones(values.shape, bool)
