"""Scores of a model on the test samples: loss, accuracy, and a metric of the user's own."""

import math
from collections.abc import Iterator
from itertools import chain
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decentral.config.user_code import describe_error
from decentral.data.dataset import Data
from decentral.data.outputs import PredictionFormat, get_original_loss, list_tensors
from decentral.errors import ConfigError
from decentral.experiment.training.metric import Metric
from decentral.interface.local_problem import use_evaluation_mode
from decentral.interface.sample_weights import MAX_PASS_SIZE, SampleWeights, split_evenly
from decentral.runtime.health.progress_lines import ProgressLines

EVALUATION_BATCH = 1024
"""Test samples whose outputs are joined for one call of the loss, unless these have more than `MAX_JOINED_BYTES`."""
MAX_JOINED_BYTES = 1 << 24
TIMEOUT_FACTOR = 10
"""How many times longer than here an evaluation may take on another node before that node counts as lost."""
PROBES = 32
"""Test samples of which a model's outputs are computed to try a metric."""


class Score(NamedTuple):
    """Result of a model on the test samples."""

    loss: float
    accuracy: float  # NaN if there are no classes
    predictions: Tensor  # of each target that is not ignored, as one list; empty if there are no classes
    metric: float = math.nan  # the user's own; NaN if there is none


@torch.no_grad()
def score(module: nn.Module, data: Data, metric: Metric | None = None, pass_size: int = MAX_PASS_SIZE) -> Score:
    """Compute mean loss, accuracy, predictions and the user's metric on the test samples, in evaluation mode.

    Loss and metric are in the units of the user's targets, also if these are scaled for training.

    Args:
        pass_size: number of samples that the model takes at once.

    Raises:
        ConfigError: the model or the loss fails, or all targets are ignored.
    """
    total = 0.0
    samples = 0.0
    right = 0
    predicted: list[Tensor] = []
    kept: list[tuple[Tensor, Tensor]] = []  # outputs and targets for the metric
    progress = ProgressLines("scoring a model")
    done = 0
    with use_evaluation_mode(module):
        for outputs, targets, loss in _run_test_samples(module, data, pass_size):
            done += len(targets)
            progress.show(done / len(data.test_targets))
            scores, counted = select_counted(outputs, targets, data)
            if weight := float(SampleWeights.of(data.loss)(targets).sum()):
                total = total + loss * weight
                samples = samples + weight
            if data.classes is not None:
                # argmax takes NaN for the largest: a model that has diverged would be right wherever the class is 0.
                predicted.append(scores.argmax(-1).where(~scores.isnan().any(-1), -1))
                right += int((predicted[-1] == counted).sum())
            if metric is not None and metric.needs_outputs:
                kept.append((data.unscale(scores.cpu()), data.unscale(counted.cpu())))
    if not samples:
        raise ConfigError(f"all test targets are {data.ignored}, which is ignored; some must be classes", ("data",))
    predictions = torch.cat(predicted) if predicted else torch.empty(0, dtype=torch.int64)
    accuracy = math.nan if data.classes is None else right / len(predictions)
    mean = data.loss_scale * total / samples
    if metric is not None and metric.needs_outputs:
        return Score(mean, accuracy, predictions, metric.compute(*map(torch.cat, zip(*kept, strict=True))))
    return Score(mean, accuracy, predictions, math.nan if metric is None else metric.function(mean))


def _run_test_samples(module: nn.Module, data: Data, pass_size: int) -> Iterator[tuple[Any, Tensor, float]]:
    """Yield outputs, targets and loss of consecutive parts of the test samples."""
    for inputs, targets in data.iterate_test_samples(max(EVALUATION_BATCH, pass_size)):
        try:
            for outputs, some_targets in _run_in_passes(module, inputs, targets, pass_size):
                yield outputs, some_targets, data.loss(outputs, some_targets).item()
        except Exception as error:
            raise ConfigError(f"the model failed in evaluation: {describe_error(error)}") from error


def _run_in_passes(module: nn.Module, inputs: Tensor, targets: Tensor, size: int) -> Iterator[tuple[Any, Tensor]]:
    """Yield outputs and targets of each pass; or of all together if they are small, which scores them faster."""
    first, *rest = split_evenly(inputs, size)
    outputs = module(first)
    has_rows = isinstance(outputs, Tensor) and outputs.shape[:1] == first.shape[:1]
    if rest and has_rows and outputs.nbytes * len(rest) < MAX_JOINED_BYTES:
        yield torch.cat([outputs, *map(module, rest)]), targets
    else:
        yield from zip(chain([outputs], map(module, rest)), split_evenly(targets, size), strict=True)


def select_counted(outputs: Any, targets: Tensor, data: Data) -> tuple[Tensor, Tensor]:
    """Return the prediction among a model's outputs, and the targets `(b, ...)`, without those that are ignored.

    Returns:
        Logits `(K, classes)` and classes `(K,)` of all targets as one list; numbers have the targets' shape.
    """
    prediction_format = PredictionFormat.of(get_original_loss(data.loss), data.classes)
    found = prediction_format.find(outputs, targets)
    if found is None:  # numbers that only the user's own loss understands
        return next(list_tensors(outputs)), targets
    scores = prediction_format.align(found, targets)
    if data.classes is None:
        return scores, targets
    if not data.may_have_ignored:
        return scores.flatten(0, -2), targets.flatten()
    is_counted = targets != data.ignored
    return scores[is_counted], targets[is_counted]


@torch.no_grad()
def check_metric(metric: Metric, module: nn.Module, data: Data, pass_size: int) -> None:
    """Call the metric with the test targets, and with outputs of the first test samples, repeated.

    The module must be in evaluation mode.

    Raises:
        ConfigError: it fails, or does not return a number.
    """
    count = len(data.test_targets) if isinstance(data.test_targets, Tensor) else PROBES
    targets = data.test_targets[:count]
    probes = min(PROBES, max(pass_size, 2))
    outputs = module(data.test_inputs[:probes])
    scores = PredictionFormat.of(get_original_loss(data.loss), data.classes).find(outputs, targets[:probes])
    repeated = (next(list_tensors(outputs)) if scores is None else scores)[torch.arange(len(targets)) % probes]
    metric.call(*map(data.unscale, select_counted(repeated, targets, data)))
