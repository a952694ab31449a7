"""Warn of inputs, models and losses that probably train poorly."""

import warnings

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decentral.data.dataset import Data
from decentral.data.outputs import get_original_loss
from decentral.interface.local_problem import copy_for_evaluation

LARGE_FEATURE_RMS = 50.0
"""Root mean square above which a feature counts as unscaled, such as the levels 0 to 255 of images."""


def warn_of_loss(module: nn.Module, data: Data, name: str) -> None:
    """Warn if the loss of a user's data is not a mean over samples, or needs logits but receives probabilities.

    Args:
        module: the model.
        data: training data of the model.
        name: name of the data.
    """
    count = min(len(data.train_inputs), 8) // 2 * 2
    if count < 4:
        return
    indices = torch.linspace(0, len(data.train_inputs) - 1, count, device="cpu").long()
    targets = data.train_targets[indices]
    with torch.no_grad():
        module = copy_for_evaluation(module)
        pairs = [module(data.train_inputs[pair]) for pair in indices.view(-1, 2)]  # more might not fit in memory
        if not isinstance(pairs[0], Tensor):
            return
        outputs = torch.cat(pairs)
        if _takes_logits(get_original_loss(data.loss)) and _are_probabilities(outputs):
            _warn("the model ends in a softmax, and cross-entropy applies another: let the model return logits")
        if data.classes is not None and bool((targets == data.ignored).any()):
            return  # the halves of a mean over unequal numbers of targets
        whole = data.loss(outputs, targets)
        halves = [data.loss(outputs[half], targets[half]) for half in (slice(count // 2), slice(count // 2, None))]
    total = halves[0] + halves[1]
    if torch.isclose(whole, total, rtol=1e-3) and not torch.isclose(whole, total / 2, rtol=1e-3):
        _warn(f"the loss of {name} is a sum over samples: take the mean, or steps grow with batch_size")


def _takes_logits(loss: object) -> bool:
    return loss is cross_entropy or isinstance(loss, nn.CrossEntropyLoss)


def _are_probabilities(outputs: Tensor) -> bool:
    sums = outputs.sum(dim=1)
    return (
        outputs.shape[1] > 1 and bool((outputs >= 0).all()) and torch.allclose(sums, torch.ones_like(sums), atol=1e-4)
    )


def warn_of_scale(inputs: Tensor, name: str) -> None:
    """Warn if a feature of `(N, ...)` inputs is too large for ordinary learning rates."""
    if not inputs.is_floating_point():
        return
    indices = torch.linspace(0, len(inputs) - 1, min(1000, len(inputs)), device="cpu").long()
    largest = inputs[indices].square().mean(dim=0).sqrt().max()
    if largest > LARGE_FEATURE_RMS:
        _warn(
            f"inputs of {name} are as large as {inputs.abs().max():.3g}, from which models learn poorly: "
            "bring each feature to mean 0 and standard deviation 1"
        )


def _warn(text: str) -> None:
    warnings.warn(text, stacklevel=3)
