"""Checks before a run that model, data and loss fit together, and adapts the loss to what the model returns.

A model may return several tensors. The prediction is the tensor whose shape fits the targets; see `data/outputs.py`.
"""

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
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
    list_tensors,
)
from decentral.data.sanity_checks import warn_of_loss, warn_of_scale
from decentral.data.text import next_character_loss
from decentral.errors import ConfigError, Notice
from decentral.experiment.tasks.loss_weights import find_class_weights
from decentral.experiment.tasks.probes import RefusedProbeError, probing
from decentral.interface.local_problem import copy_for_evaluation
from decentral.seeding import GLOBAL_GENERATOR_LOCK

PROBES = 32
"""Number of samples among which two different targets are looked for, if not all targets are in memory."""


def check_model(module: nn.Module, section: Model, data: Data, experiment: Experiment) -> Data:
    """Test the model and the loss on two samples, and warn of what would train poorly.

    Returns:
        The data with an adapted loss, which accepts the model's outputs, leaves out ignored targets, and knows its
        class weights.

    Raises:
        ConfigError: the model does not take the samples or returns no prediction for them, or the loss fails or
            compares each output with all targets.
    """
    inputs = data.train_inputs[:2]
    targets = data.train_targets[:2]
    is_own_model = isinstance(section, OwnCode)
    is_own_data = isinstance(experiment.data, OwnCode)
    try:
        results = list(_run_model(module, inputs, trains=is_own_model))
    except Exception as error:
        raise ConfigError(
            f"model {section.name} does not accept the samples of data {experiment.data.name}, "
            f"{tuple(data.sample_shape)} each: {describe_error(error)}",
            section.path,
        ) from error
    data = _fit_positions(results[0], targets, data, is_own_model=is_own_model)
    prediction_format = PredictionFormat.of(data.loss, data.classes)
    for outputs in results:
        _check_prediction(outputs, targets, data, section, experiment)
    if is_own_data and not experiment.predates_checks:
        check_pairing(results[0], data, experiment)
    if data.classes is not None:
        targets = targets.where(targets != data.ignored, 0)
    takes_prediction = _check_loss(results, targets, data, prediction_format, experiment)
    if takes_prediction or data.may_have_ignored:
        loss = AdaptedLoss(data.loss, prediction_format, takes_prediction)
        data = replace(data, loss=_leave_out_ignored(module, loss, data, experiment) if data.may_have_ignored else loss)
    if (weights := find_class_weights(module, data)) is not None:
        loss = data.loss if isinstance(data.loss, AdaptedLoss) else AdaptedLoss(data.loss, prediction_format)
        data = replace(data, loss=replace(loss, class_weights=weights))
    if is_own_data or is_own_model:
        warn_of_loss(module, data, experiment.data.name)
    # Tokens have no scale, and the user's own model may scale its inputs itself.
    if is_own_data and not is_own_model and data.input_format is None:
        max_target_dims = 2 if inputs.is_floating_point() else 1
        if targets.ndim <= max_target_dims:
            column = data.train_inputs
            warn_of_scale(column if isinstance(column, Tensor) else column.load_some(), experiment.data.name)
    return data


def _fit_positions(outputs: Any, targets: Tensor, data: Data, *, is_own_model: bool) -> Data:
    """Adapt data with a class at each position, `(b, positions)`, to logits `(b, positions, vocabulary)`.

    The returned data has the loss of a language model, and the model's vocabulary as its classes. Other data, and data
    whose loss already fits the user's own model, is returned unchanged.
    """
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
    """Yield the model's outputs in evaluation mode; with `trains`, then also its outputs in training mode.

    A model may return more tensors in training mode, such as the logits of an auxiliary head.
    """
    with torch.no_grad():
        yield copy_for_evaluation(module)(inputs)
        if trains:
            try:
                # Dropout draws from the global generator.
                with GLOBAL_GENERATOR_LOCK, torch.random.fork_rng(devices=[]), probing():
                    outputs = deepcopy(module)(inputs)
            except RefusedProbeError:  # BatchNorm needs more than one number per channel
                return
            yield outputs


def _check_prediction(outputs: Any, targets: Tensor, data: Data, section: Model, experiment: Experiment) -> None:
    """Raise ConfigError if the outputs hold no prediction, and warn if several tensors could be the prediction.

    Regression with the user's own loss needs no prediction, since only that loss may know how to read the outputs.
    """
    model = f"model {section.name}"
    name = f"data {experiment.data.name}"
    prediction_format = PredictionFormat.of(data.loss, data.classes)
    prediction = prediction_format.find(outputs, targets)
    if prediction is None and (data.classes is not None or data.loss is half_mean_squared_error):
        required = " or ".join(map(str, prediction_format.list_shapes(targets)))
        raise ConfigError(
            f"{model} returned {describe_outputs(outputs)} for {len(targets)} samples; required: {required}, one "
            f"value for each {'target' if data.classes is None else 'class'} of {name}; change the model's last "
            "layer, or the targets",
            section.path,
        )
    fitting = [tensor for tensor in list_tensors(outputs) if prediction_format.find(tensor, targets) is not None]
    if len(fitting) > 1 and not (isinstance(outputs, Mapping) and "logits" in outputs):
        finding = f"{model} returns {describe_outputs(outputs)}"
        warnings.warn(
            f"{finding}: scores are computed from the first output that fits the targets", Notice, stacklevel=3
        )


def _check_loss(
    results: Sequence[Any], targets: Tensor, data: Data, prediction_format: PredictionFormat, experiment: Experiment
) -> bool:
    """Check that the loss gives one number for each of the model's `results`.

    Return True if the loss must be given the prediction alone, and False if it takes all that the model returns.
    """
    name = f"data {experiment.data.name}"
    path = experiment.data.path
    loss_of_prediction = AdaptedLoss(data.loss, prediction_format, takes_prediction=True)
    losses, failure = _compute_losses(data.loss, results, targets)
    takes_prediction = failure is not None
    if takes_prediction:
        losses, second_failure = _compute_losses(loss_of_prediction, results, targets)
        if second_failure is not None:
            # Report the attempt that was meant: torch's losses take the prediction, the user's may take all outputs.
            failure = second_failure if prediction_format.has_channels_first else failure
            assert failure is not None
            raise ConfigError(
                f"the loss of {name} failed for outputs {describe_outputs(results[len(losses)])} and targets "
                f"{tuple(targets.shape)}: {describe_error(failure)}",
                path,
            ) from failure
    for loss in losses:
        if not isinstance(loss, Tensor) or loss.shape != ():
            raise ConfigError(f"the loss of {name} is {describe_outputs(loss)}; a scalar tensor is required", path)
    return takes_prediction


def _compute_losses(
    loss: LossFunction, results: Sequence[Any], targets: Tensor
) -> tuple[list[Tensor], Exception | None]:
    """Compute the loss of each result until one fails; return the losses so far, and the error or None."""
    losses: list[Tensor] = []
    with torch.no_grad():
        for outputs in results:
            try:
                losses.append(loss(outputs, targets))
            except Exception as error:  # noqa: BLE001  of any kind, in the user's code
                return losses, error
    return losses, None


def _leave_out_ignored(module: nn.Module, loss: AdaptedLoss, data: Data, experiment: Experiment) -> AdaptedLoss:
    """Return the loss, set up to leave out ignored targets.

    A loss may expect such targets to be marked by the data's ignored class or by torch's default `ignore_index`. Both
    marks are tried.

    Raises:
        ConfigError: the loss depends on outputs whose targets are ignored.
    """
    chosen = torch.tensor([0, len(data.train_inputs) - 1], device="cpu")
    inputs = data.train_inputs[chosen]
    targets = data.train_targets[chosen]
    targets = targets.where(targets != data.ignored, 0)
    targets.view(-1)[0] = data.ignored
    for given in dict.fromkeys((data.ignored, IGNORED)):
        candidate = replace(loss, ignored=data.ignored, given=given)
        outputs = copy_for_evaluation(module)(inputs)
        prediction = loss.format.find(outputs, targets)
        assert prediction is not None
        try:
            with probing():
                (gradient,) = torch.autograd.grad(candidate(outputs, targets), prediction)
        except RefusedProbeError:  # such as a class that is out of bounds
            continue
        if not loss.format.align(gradient, targets)[targets == data.ignored].any():
            return candidate
    raise ConfigError(
        f"the loss of data {experiment.data.name} does not exclude targets {data.ignored}, which must be ignored; "
        f"give its cross-entropy ignore_index={data.ignored}, or mask them in another way",
        experiment.data.path,
    )


def describe_outputs(outputs: Any) -> str:
    """Describe outputs by their shapes, such as `(2, 3)` or `a tuple of (2, 3), (2, 3)`."""
    if isinstance(outputs, Tensor):
        return str(tuple(outputs.shape))
    shapes = ", ".join(str(tuple(tensor.shape)) for tensor in list_tensors(outputs))
    return f"a {type(outputs).__name__}" + (f" of {shapes}" if shapes else "")


def check_pairing(result: Any, data: Data, experiment: Experiment) -> None:
    """Raise ConfigError if the loss broadcasts outputs `(b, 1)` against targets `(b,)`, or the reverse.

    Such a loss does not change with the order of the targets, but does once they have the shape of the outputs.

    Args:
        result: what the model returns for any samples.
    """
    shape = tuple(data.train_targets.shape[1:])
    fitting = [tensor for tensor in list_tensors(result) if {tuple(tensor.shape[1:]), shape} == {(), (1,)}]
    if not fitting or data.loss is half_mean_squared_error:
        return
    targets = _select_extreme_targets(data)
    # An untrained model may give all samples one output. These two are valid as logits and as probabilities.
    outputs = fitting[0].new_tensor([0.1, 0.9]).view(2, *fitting[0].shape[1:])

    def depends_on_order(given: Tensor) -> bool:
        return not torch.isclose(data.loss(outputs, given), data.loss(outputs, given.flip(0)), rtol=1e-6, atol=0)

    broadcasts = False
    with suppress(RefusedProbeError), probing(), torch.no_grad(), warnings.catch_warnings(action="ignore"):
        broadcasts = not depends_on_order(targets) and depends_on_order(targets.view(outputs.shape))
    if broadcasts:
        name = experiment.data.name
        output_shape, target_shape = ("(b, 1)", "(b,)") if outputs.ndim == 2 else ("(b,)", "(b, 1)")
        raise ConfigError(
            f"the loss of {name} compares every output with every target, since outputs have shape {output_shape} and "
            f"targets {target_shape}; return targets of shape {output_shape}, or use targets.view_as(outputs) in the "
            "loss",
            experiment.data.path,
        )


def _select_extreme_targets(data: Data) -> Tensor:
    """Return the smallest and the largest target, `(2, ...)`."""
    targets = data.train_targets
    if not isinstance(targets, Tensor):
        targets = targets[torch.linspace(0, len(targets) - 1, PROBES, device="cpu").long()]
    return targets[torch.stack([targets.argmin(), targets.argmax()])]
