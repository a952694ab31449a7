"""How much each sample counts in a loss, and the division of samples into passes that keeps the loss the same.

A loss with class weights or ignored targets is `sum_k w_k l_k / sum_k w_k`, with l_k the loss of sample k alone. The
weight cancels in l_k, so whatever takes samples one by one, or in parts, has to apply it.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor, nn

MAX_PASS_SIZE = 512
"""Samples in a forward pass of a small model outside training, unless its minibatches are larger."""


@dataclass(frozen=True, eq=False)
class SampleWeights:
    """Computes the weights w_k from the samples' targets.

    Attributes:
        classes: `(classes,)` weight of each class; None if all count 1.
        ignored: class of the targets that count 0; None if there is none.
    """

    classes: Tensor | None = None
    ignored: int | None = None

    @classmethod
    def of(cls, loss: object) -> "SampleWeights":
        """Return the weights of one of torch's losses, or of a loss that has them as `sample_weights`."""
        if isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) and loss.reduction == "mean":
            return cls(loss.weight, loss.ignore_index)
        weights = getattr(loss, "sample_weights", None)
        return weights if isinstance(weights, cls) else cls()

    def applies_to(self, targets: Tensor) -> bool:
        """Return whether samples with such targets may have other weights than 1."""
        return not targets.is_floating_point() and (self.classes is not None or self.ignored is not None)

    def __call__(self, targets: Tensor) -> Tensor:
        """Return the mean weight `(b,)` of each sample's targets, for `targets: (b, ...)`."""
        if not self.applies_to(targets):
            return torch.ones(len(targets), device=targets.device)
        targets = targets.reshape(len(targets), -1)
        is_counted = torch.ones_like(targets, dtype=torch.bool) if self.ignored is None else targets != self.ignored
        weights = is_counted.float()
        if self.classes is not None:
            weights = weights * self.classes.to(targets.device)[targets.where(is_counted, 0).long()]
        return weights.mean(1)

    def normalize(self, targets: Tensor) -> Tensor:
        """Return the weights `(b,)` over their mean: with these factors, the mean of the l_k is the loss of all."""
        weights = self(targets)
        return (weights / weights.mean()).nan_to_num_(0.0)


def scale_samples(values: Tensor, factors: Tensor) -> Tensor:
    """Multiply each row of `values: (b, ...)` by one of `factors: (b,)`; a sample of weight 0 may have NaN as value."""
    factors = factors.to(values.dtype).reshape(-1, *[1] * (values.ndim - 1))
    return (values * factors).masked_fill_(factors == 0, 0.0)


def split_evenly(samples: Tensor, size: int) -> tuple[Tensor, ...]:
    """Split `samples: (N, ...)` into parts of at most `size`; but none is left alone, since BatchNorm needs two."""
    count = min(-(-len(samples) // size), len(samples) // min(size, 2))
    return samples.tensor_split(max(count, 1))


def split_batch(loss: object, inputs: Tensor, targets: Tensor, size: int) -> Iterator[tuple[Tensor, Tensor, float]]:
    """Yield inputs and targets of parts of about `size` samples, each with its share of the loss of all.

    Parts in which no target counts are left out.
    """
    weights = SampleWeights.of(loss)
    parts = split_evenly(targets, size)
    totals = [float(weights(part).sum()) if weights.applies_to(part) else len(part) for part in parts]
    total = sum(totals)
    for some_inputs, some_targets, weight in zip(split_evenly(inputs, size), parts, totals, strict=True):
        if weight:
            yield some_inputs, some_targets, weight / total
