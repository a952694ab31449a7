"""Check on a few samples that model, data and loss fit together, and adapt the loss to what the model returns."""

import warnings
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from decentral.config import Experiment, Model, OwnCode
from decentral.config.user_code import describe_error
from decentral.data.dataset import Data, half_mean_squared_error
from decentral.data.outputs import (
    IGNORED,
    AdaptedLoss,
    LossFunction,
    PredictionFormat,
    depends_on_ignored,
    list_tensors,
)
from decentral.data.sanity_checks import warn_of_loss, warn_of_scale
from decentral.data.text import next_character_loss
from decentral.errors import ConfigError, Notice
from decentral.experiment.training.loss_weights import find_class_weights
from decentral.interface.local_problem import copy_for_evaluation
from decentral.seeding import GLOBAL_GENERATOR_LOCK


def check_model(module: nn.Module, section: Model, data: Data, experiment: Experiment) -> Data:
    """Test the model and the loss on two samples, and warn of what would train poorly.

    Returns:
        The data, whose loss takes what the model returns, leaves out ignored targets, and knows its class weights.

    Raises:
        ConfigError: the model does not take the samples or returns no prediction for them, or the loss fails.
    """
    inputs = data.train_inputs[:2]
    targets = data.train_targets[:2]
    own_model = isinstance(section, OwnCode)
    own_data = isinstance(experiment.data, OwnCode)
    try:
        results = list(_run_model(module, inputs, trains=own_model))
    except Exception as error:
        raise ConfigError(
            f"model {section.name} does not take the samples of data {experiment.data.name}, "
            f"{tuple(data.sample_shape)} each: {describe_error(error)}",
            section.path,
        ) from error
    data = _fit_positions(results[0], targets, data, is_own_model=own_model)
    prediction_format = PredictionFormat.of(data.loss, data.classes)
    for outputs in results:
        _check_prediction(outputs, targets, data, section, experiment)
    if data.classes is not None:
        targets = targets.where(targets != data.ignored, 0)
    takes_prediction = _check_loss(results, targets, data, prediction_format, experiment)
    if takes_prediction or data.may_have_ignored:
        loss = AdaptedLoss(data.loss, prediction_format, takes_prediction)
        data = replace(data, loss=_leave_out_ignored(module, loss, data, experiment) if data.may_have_ignored else loss)
    if (weights := find_class_weights(module, data)) is not None:
        loss = data.loss if isinstance(data.loss, AdaptedLoss) else AdaptedLoss(data.loss, prediction_format)
        data = replace(data, loss=replace(loss, class_weights=weights))
    if own_data or own_model:
        warn_of_loss(module, data, experiment.data.name)
    if own_data and not own_model and targets.ndim < 2 + inputs.is_floating_point() and data.input_format is None:
        column = data.train_inputs  # tokens have no scale, and the user's own model may scale its inputs itself
        warn_of_scale(column if isinstance(column, Tensor) else column.load_some(), experiment.data.name)
    return data


def _fit_positions(outputs: Any, targets: Tensor, data: Data, *, is_own_model: bool) -> Data:
    """Give classes `(b, positions)` the loss of a model whose logits come last, and the size of its vocabulary."""
    if data.read_as is None or data.classes is None or targets.ndim != 2:
        return data
    if is_own_model and PredictionFormat.of(data.loss, data.classes).find(outputs, targets) is not None:
        return data
    for logits in list_tensors(outputs):
        if logits.shape[:-1] == targets.shape and logits.shape[-1] >= data.classes:
            names = data.class_names if logits.shape[-1] == data.classes else None
            return replace(data, loss=next_character_loss, classes=logits.shape[-1], class_names=names)
    return data


def _run_model(module: nn.Module, inputs: Tensor, *, trains: bool) -> Iterator[Any]:
    """Yield the outputs in evaluation mode, and with `trains` in training mode, which may have more of them."""
    with torch.no_grad():
        yield copy_for_evaluation(module)(inputs)
        if trains:
            with GLOBAL_GENERATOR_LOCK, torch.random.fork_rng(devices=[]):  # dropout draws from it
                try:
                    outputs = deepcopy(module)(inputs)
                except Exception:  # BatchNorm needs more than one number per channel  # noqa: BLE001
                    return
            yield outputs


def _check_prediction(outputs: Any, targets: Tensor, data: Data, section: Model, experiment: Experiment) -> None:
    """Check that the outputs have a prediction; for numbers, only the user's own loss may know which it is."""
    model = f"model {section.name}"
    name = f"data {experiment.data.name}"
    prediction_format = PredictionFormat.of(data.loss, data.classes)
    prediction = prediction_format.find(outputs, targets)
    if prediction is None and (data.classes is not None or data.loss is half_mean_squared_error):
        required = " or ".join(map(str, prediction_format.list_shapes(targets)))
        raise ConfigError(
            f"{model} returned {describe_outputs(outputs)} for {len(targets)} samples; required: {required}, one "
            f"number for each {'target' if data.classes is None else 'class'} of {name}; change the model's last "
            "layer, or the targets",
            section.path,
        )
    fitting = [tensor for tensor in list_tensors(outputs) if prediction_format.find(tensor, targets) is not None]
    if len(fitting) > 1 and not (isinstance(outputs, Mapping) and "logits" in outputs):
        found = f"{model} returns {describe_outputs(outputs)}"
        warnings.warn(f"{found}: scores are those of the first that fits the targets", Notice, stacklevel=3)


def _check_loss(
    results: Sequence[Any], targets: Tensor, data: Data, prediction_format: PredictionFormat, experiment: Experiment
) -> bool:
    """Check the loss of each result, and return whether it takes only the prediction among several outputs."""
    name = f"data {experiment.data.name}"
    path = experiment.data.path
    alone = AdaptedLoss(data.loss, prediction_format, takes_prediction=True)
    losses, failure = _compute_losses(data.loss, results, targets)
    if takes_prediction := failure is not None:
        losses, still = _compute_losses(alone, results, targets)
        if still is not None:
            # A loss of the user's own may need all outputs; torch's need the prediction.
            failure = still if prediction_format.has_channels_first else failure
            assert failure is not None
            raise ConfigError(
                f"the loss of {name} failed for outputs {describe_outputs(results[len(losses)])} and targets "
                f"{tuple(targets.shape)}: {describe_error(failure)}",
                path,
            ) from failure
    for loss in losses:
        if not isinstance(loss, Tensor) or loss.shape != ():
            raise ConfigError(
                f"the loss of {name} is {describe_outputs(loss)}; a tensor with one number is required", path
            )
    return takes_prediction


def _compute_losses(
    loss: LossFunction, results: Sequence[Any], targets: Tensor
) -> tuple[list[Tensor], Exception | None]:
    """Return the losses until the first error, and the error."""
    losses: list[Tensor] = []
    with torch.no_grad():
        for outputs in results:
            try:
                losses.append(loss(outputs, targets))
            except Exception as error:  # noqa: BLE001  of any kind, in the user's code
                return losses, error
    return losses, None


def _leave_out_ignored(module: nn.Module, loss: AdaptedLoss, data: Data, experiment: Experiment) -> AdaptedLoss:
    """Return the loss with the class by which it knows ignored targets: that of the data, or torch's own.

    Raises:
        ConfigError: the loss depends on outputs whose targets are ignored.
    """
    chosen = torch.tensor([0, len(data.train_inputs) - 1])
    inputs = data.train_inputs[chosen]
    targets = data.train_targets[chosen]
    targets = targets.where(targets != data.ignored, 0)
    targets.view(-1)[0] = data.ignored
    for given in dict.fromkeys((data.ignored, IGNORED)):
        found = replace(loss, ignored=data.ignored, given=given)
        outputs = copy_for_evaluation(module)(inputs)
        prediction = loss.format.find(outputs, targets)
        assert prediction is not None
        try:
            if not depends_on_ignored(found(outputs, targets), prediction, targets, found):
                return found
        except Exception:  # such as a class that is out of bounds  # noqa: BLE001
            continue
    raise ConfigError(
        f"the loss of data {experiment.data.name} does not leave out targets {data.ignored}, which are ignored; give "
        f"its cross-entropy ignore_index={data.ignored}, or leave them out in another way",
        experiment.data.path,
    )


def describe_outputs(outputs: Any) -> str:
    """Describe outputs by their shapes, such as `(2, 3)` or `a tuple of (2, 3), (2, 3)`."""
    if isinstance(outputs, Tensor):
        return str(tuple(outputs.shape))
    shapes = ", ".join(str(tuple(tensor.shape)) for tensor in list_tensors(outputs))
    return f"a {type(outputs).__name__}" + (f" of {shapes}" if shapes else "")
