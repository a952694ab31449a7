"""Score one model on the test samples: loss, accuracy, and the user's own metric.

The evaluators in `experiment/scoring/` decide which models are scored, and call `score` for each of them.
"""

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
from decentral.experiment.tasks.metric import Metric
from decentral.interface.local_problem import use_evaluation_mode
from decentral.interface.sample_weights import MAX_PASS_SIZE, SampleWeights, split_evenly
from decentral.runtime.health.progress_lines import ProgressLines

EVALUATION_BATCH = 1024
"""Number of test samples whose outputs are joined for one call of the loss."""
MAX_JOINED_BYTES = 1 << 24
"""Outputs larger than about this many bytes are not joined; the loss is then called for each forward pass."""
TIMEOUT_FACTOR = 10
"""The evaluators wait for other nodes for the usual timeout, plus this many times their own time of evaluation."""
PROBES = 32
"""Largest number of test samples on which `check_metric` runs the model."""


class Score(NamedTuple):
    """Result of a model on the test samples."""

    loss: float
    accuracy: float  # NaN if there are no classes
    predictions: Tensor  # (K,) the predicted class of each target that is not ignored; empty if there are no classes
    metric: float = math.nan  # the user's own metric; NaN without such a metric


@torch.no_grad()
def score(module: nn.Module, data: Data, metric: Metric | None = None, pass_size: int = MAX_PASS_SIZE) -> Score:
    """Compute mean loss, accuracy, predictions and the user's metric on the test samples, in evaluation mode.

    Loss and metric are in the units of the user's targets, also if these are scaled for training. Targets that equal
    `data.ignored` do not count. Where the logits contain NaN, the predicted class is -1, which counts as wrong.

    Args:
        pass_size: number of samples that the model takes at once.

    Raises:
        ConfigError: the model or the loss fails, or all targets are ignored.
    """
    weighted_loss = 0.0
    total_weight = 0.0
    correct = 0
    predicted: list[Tensor] = []
    for_metric: list[tuple[Tensor, Tensor]] = []  # outputs and targets of each part of the samples
    progress = ProgressLines("scoring a model")
    done = 0
    with use_evaluation_mode(module):
        for outputs, targets, loss in _run_test_samples(module, data, pass_size):
            done += len(targets)
            progress.show(done / len(data.test_targets))
            scores, counted = select_counted(outputs, targets, data)
            if weight := float(SampleWeights.of(data.loss)(targets).sum()):
                weighted_loss += loss * weight
                total_weight += weight
            if data.classes is not None:
                # argmax takes NaN for the largest: a model that has diverged would be right wherever the class is 0.
                predicted.append(scores.argmax(-1).where(~scores.isnan().any(-1), -1))
                correct += int((predicted[-1] == counted).sum())
            if metric is not None and metric.needs_outputs:
                for_metric.append((data.unscale(scores.cpu()), data.unscale(counted.cpu())))
    if not total_weight:
        raise ConfigError(f"all test targets are {data.ignored}, which is ignored; some must be classes", ("data",))
    predictions = torch.cat(predicted) if predicted else torch.empty(0, dtype=torch.int64, device="cpu")
    accuracy = math.nan if data.classes is None else correct / len(predictions)
    mean_loss = data.loss_scale * weighted_loss / total_weight
    if metric is None:
        return Score(mean_loss, accuracy, predictions)
    if not metric.needs_outputs:  # A built-in metric, such as perplexity, is a function of the loss.
        return Score(mean_loss, accuracy, predictions, metric.function(mean_loss))
    all_outputs, all_targets = map(torch.cat, zip(*for_metric, strict=True))
    return Score(mean_loss, accuracy, predictions, metric.compute(all_outputs, all_targets))


def _run_test_samples(module: nn.Module, data: Data, pass_size: int) -> Iterator[tuple[Any, Tensor, float]]:
    """Yield outputs, targets and loss of consecutive parts of the test samples."""
    for inputs, targets in data.iterate_test_samples(max(EVALUATION_BATCH, pass_size)):
        try:
            for outputs, some_targets in _run_in_passes(module, inputs, targets, pass_size):
                yield outputs, some_targets, data.loss(outputs, some_targets).item()
        except Exception as error:
            raise ConfigError(f"the model failed in evaluation: {describe_error(error)}") from error


def _run_in_passes(module: nn.Module, inputs: Tensor, targets: Tensor, size: int) -> Iterator[tuple[Any, Tensor]]:
    """Run the model on `size` inputs at a time or fewer, and yield the outputs and targets of each pass.

    Small outputs are joined and yielded once, since they are scored faster together.
    """
    first, *rest = split_evenly(inputs, size)
    outputs = module(first)
    has_rows = isinstance(outputs, Tensor) and outputs.shape[:1] == first.shape[:1]
    if rest and has_rows and outputs.nbytes * len(rest) < MAX_JOINED_BYTES:
        yield torch.cat([outputs, *map(module, rest)]), targets
    else:
        yield from zip(chain([outputs], map(module, rest)), split_evenly(targets, size), strict=True)


def select_counted(outputs: Any, targets: Tensor, data: Data) -> tuple[Tensor, Tensor]:
    """Return the predictions within a model's outputs, and the `targets: (b, ...)`, leaving out ignored targets.

    Returns:
        For classification, the logits `(K, classes)` and the classes `(K,)` of the K targets that count. For
        regression, the predicted numbers in the shape of the targets, and the targets. If no prediction is found in
        the outputs, their first tensor and all targets are returned unchanged.
    """
    prediction_format = PredictionFormat.of(get_original_loss(data.loss), data.classes)
    prediction = prediction_format.find(outputs, targets)
    if prediction is None:  # outputs that only the user's own loss understands
        return next(list_tensors(outputs)), targets
    scores = prediction_format.align(prediction, targets)
    if data.classes is None:
        return scores, targets
    if not data.may_have_ignored:
        return scores.flatten(0, -2), targets.flatten()
    is_counted = targets != data.ignored
    return scores[is_counted], targets[is_counted]


@torch.no_grad()
def check_metric(metric: Metric, module: nn.Module, data: Data, pass_size: int) -> None:
    """Try the user's metric before training, so that a faulty metric fails early.

    The metric gets all test targets if they are in memory, and otherwise the first few. To save time, the model runs
    only on the first few test samples, and their outputs are repeated to match the targets.

    The module must be in evaluation mode.

    Raises:
        ConfigError: the metric fails, or does not return a number.
    """
    count = len(data.test_targets) if isinstance(data.test_targets, Tensor) else PROBES
    targets = data.test_targets[:count]
    probes = min(PROBES, max(pass_size, 2))
    outputs = module(data.test_inputs[:probes])
    scores = PredictionFormat.of(get_original_loss(data.loss), data.classes).find(outputs, targets[:probes])
    if scores is None:
        scores = next(list_tensors(outputs))
    repeated = scores[torch.arange(len(targets), device="cpu") % probes]
    metric.call(*map(data.unscale, select_counted(repeated, targets, data)))
