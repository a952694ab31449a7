"""Finds the class weights of a loss by calling the loss, so that it may be any function of the user's.

Suppose that the loss of two samples a and b is `(w_a l_a + w_b l_b) / (w_a + w_b)`. Its gradient with respect to the
prediction for b is then the gradient of l_b alone times `w_b / (w_a + w_b)`. Comparing the two gradients gives w_a /
w_b for any two classes.
"""

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decentral.data.dataset import Data
from decentral.data.outputs import PredictionFormat, get_original_loss
from decentral.data.text import next_character_loss
from decentral.experiment.tasks.probes import RefusedProbeError, probing
from decentral.interface.local_problem import copy_for_evaluation
from decentral.interface.sample_weights import SampleWeights, scale_samples

MAX_NUMBERS = 1 << 26
"""Limits the cost of measuring: the total size of the predictions in all calls of the loss.

If a vocabulary is too large for this limit, only its first and last classes are tried, since padding tokens are there.
"""
TOLERANCE = 1e-3
"""The relative difference up to which weights or gradients count as equal."""


def find_class_weights(module: nn.Module, data: Data) -> Tensor | None:
    """Return the class weights `(classes,)` of the data's loss, up to a common factor.

    Return None if all classes weigh the same, or if the weights cannot be found.
    """
    loss = get_original_loss(data.loss)
    if data.classes is None or loss in (cross_entropy, next_character_loss):
        return None
    if type(loss) in (nn.CrossEntropyLoss, nn.NLLLoss):
        known = SampleWeights.of(loss)
        weights = (
            torch.ones(data.classes, device="cpu") if known.classes is None else known.classes.detach().cpu().clone()
        )
        if known.ignored is not None and 0 <= known.ignored < data.classes:
            weights[known.ignored] = 0
    else:
        try:
            weights = _measure_class_weights(copy_for_evaluation(module), data, data.classes)
        except RefusedProbeError:  # such as a loss that refuses a single sample or class
            return None
    is_valid = bool(weights.isfinite().all() and weights.max() > 0)
    return weights if is_valid and weights.min() < (1 - TOLERANCE) * weights.max() else None


def _measure_class_weights(module: nn.Module, data: Data, classes: int) -> Tensor:
    """Return each class's weight relative to a reference class; all 1 if the loss is not a weighted mean."""
    inputs = data.test_inputs[:1]  # a test sample, since a private method must reveal nothing of training samples
    doubled = torch.cat([inputs, inputs])
    with torch.no_grad(), probing():
        alone = module(inputs)
        pair = module(doubled)
    shape = data.train_targets.shape[1:]

    def differentiate(outputs: Tensor, *labels: int) -> Tensor:
        """Return the gradient with respect to the prediction for the last sample."""
        targets = torch.stack([torch.full(shape, label, device="cpu") for label in labels])
        prediction = PredictionFormat.of(get_original_loss(data.loss), classes).find(outputs, targets)
        if prediction is None:  # the model squeezes a batch of one sample
            raise RefusedProbeError
        with probing():
            prediction.requires_grad_()
            (gradient,) = torch.autograd.grad(data.loss(outputs, targets), prediction)
        return gradient[-1].flatten().double()

    numbers_per_call = 2 * classes * torch.Size(shape).numel()
    classes_per_end = max(MAX_NUMBERS // numbers_per_call // 2, 4)
    tried = sorted({*range(classes)[:classes_per_end], *range(classes)[-classes_per_end:]})
    # The reference class needs a gradient, which it lacks if the loss ignores it or the model is sure of it. So take
    # the candidate with the largest gradient, and prefer the middle, where padding tokens are rare.
    candidates = {label: differentiate(alone, label).nan_to_num() for label in (classes // 2, classes // 2 - 1, 0)}
    reference = max(candidates, key=lambda label: float(candidates[label].norm()))
    single = candidates[reference]
    weights = torch.ones(classes, dtype=torch.float64, device="cpu")
    for label in tried:
        paired = differentiate(pair, label, reference)
        share = paired @ single / (single @ single)  # w_reference / (w_label + w_reference)
        if not (paired - share * single).norm() <= TOLERANCE * paired.norm():
            return torch.ones(classes, device="cpu")
        weights[label] = 1 / share - 1
    if not (abs(weights[reference] - 1) < TOLERANCE and weights.min() > -TOLERANCE):
        return torch.ones(classes, device="cpu")
    return weights.where(weights > 1e-6, 0.0).float()


@torch.no_grad()
def is_weighted_mean(module: nn.Module, data: Data, pairs: int = 8) -> bool:
    """Whether the loss of a batch is the mean of its samples' losses, weighted by the loss's `SampleWeights`.

    This is tested on `pairs` batches of two test samples.
    """
    module = copy_for_evaluation(module)
    for indices in torch.linspace(0, len(data.test_inputs) - 1, 2 * pairs, device="cpu").long().view(2, -1).T:
        inputs = data.test_inputs[indices]
        targets = data.test_targets[indices]
        factors = SampleWeights.of(data.loss).normalize(targets)
        alone = torch.stack([data.loss(module(inputs[k, None]), targets[k, None]) for k in range(2)])
        together = data.loss(module(inputs), targets)
        if factors.any() and not torch.isclose(together, scale_samples(alone, factors).mean(), rtol=TOLERANCE / 10):
            return False
    return True
