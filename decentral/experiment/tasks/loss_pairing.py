"""Refuses a loss that compares every output with every target, because their shapes broadcast."""

import warnings
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from decentral.config import Experiment
from decentral.data.dataset import Data, half_mean_squared_error
from decentral.data.outputs import list_tensors
from decentral.errors import ConfigError
from decentral.experiment.tasks.probes import RefusedProbeError, probing

PROBES = 32
"""Number of samples among which two different targets are looked for, if not all targets are in memory."""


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
