"""Find the prediction among a model's outputs, and give the loss what it takes.

A model may return one tensor, or several in a tuple, a mapping or a dataclass, such as a ModelOutput of Hugging Face.
The prediction is its `logits`, or else the first tensor whose shape fits the targets.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, fields, is_dataclass
from math import prod
from typing import Any

from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from decentral.interface.sample_weights import SampleWeights

IGNORED = -100
"""Target that torch's own losses leave out."""

LossFunction = Callable[[Any, Tensor], Tensor]


def list_tensors(outputs: Any) -> Iterator[Tensor]:
    """Yield the tensors of a model's outputs in their order, but `logits` first."""
    if isinstance(outputs, Tensor):
        yield outputs
        return
    if is_dataclass(outputs) and not isinstance(outputs, Mapping):
        outputs = {field.name: getattr(outputs, field.name) for field in fields(outputs)}
    elif hasattr(outputs, "_asdict"):  # a named tuple
        outputs = outputs._asdict()
    if isinstance(outputs, Mapping):
        outputs = [outputs[key] for key in sorted(outputs, key=lambda key: key != "logits")]
    if isinstance(outputs, list | tuple):
        for part in outputs:
            yield from list_tensors(part)


@dataclass(frozen=True)
class PredictionFormat:
    """Shapes that a prediction may have.

    Attributes:
        classes: number of classes; None for numbers to predict.
        has_channels_first: whether classes must be the second dimension, as torch's cross-entropy requires it.
    """

    classes: int | None
    has_channels_first: bool = False

    @classmethod
    def of(cls, loss: object, classes: int | None) -> "PredictionFormat":
        """Return the format that a loss requires."""
        return cls(classes, loss is cross_entropy or isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss))

    def find(self, outputs: Any, targets: Tensor) -> Tensor | None:
        """Return the prediction for targets `(b, ...)` as the model returned it; None if there is none."""
        return next((tensor for tensor in list_tensors(outputs) if self._fits(tensor, targets)), None)

    def _fits(self, tensor: Tensor, targets: Tensor) -> bool:
        if self.classes is None:
            return tensor.shape[:1] == targets.shape[:1] and tensor.numel() == targets.numel()
        return tuple(tensor.shape) in self.list_shapes(targets)

    def list_shapes(self, targets: Tensor) -> list[tuple[int, ...]]:
        """Return the shapes that a prediction for targets `(b, ...)` may have."""
        if self.classes is None:
            return [(len(targets), prod(targets.shape[1:]))]
        first, last = (len(targets), self.classes, *targets.shape[1:]), (*targets.shape, self.classes)
        return [first] if self.has_channels_first or first == last else [last, first]

    def align(self, prediction: Tensor, targets: Tensor) -> Tensor:
        """Return a prediction as `(*targets.shape, classes)`, or numbers in the targets' shape."""
        if self.classes is None:
            return prediction.reshape(targets.shape) if self._fits(prediction, targets) else prediction
        is_last = not self.has_channels_first and prediction.shape == (*targets.shape, self.classes)
        return prediction if is_last else prediction.movedim(1, -1)


@dataclass(frozen=True)
class AdaptedLoss:
    """A loss for models with several outputs, or for targets of which some are ignored or weigh more.

    Attributes:
        loss: computes the mean loss.
        format: that of the prediction.
        takes_prediction: whether the loss receives the prediction alone, and not all that the model returns.
        ignored: class that marks targets to leave out; None if there are none.
        given: class by which the loss knows these.
        class_weights: `(classes,)` with which the loss takes its mean, up to a factor; None if they are equal.
    """

    loss: LossFunction
    format: PredictionFormat
    takes_prediction: bool = False
    ignored: int | None = None
    given: int = IGNORED
    class_weights: Tensor | None = None

    @property
    def sample_weights(self) -> SampleWeights:
        """How much each sample counts in the loss."""
        return SampleWeights(self.class_weights, self.ignored)

    def __call__(self, outputs: Any, targets: Tensor) -> Tensor:
        if self.takes_prediction and (found := self.format.find(outputs, targets)) is not None:
            outputs = found
        if self.ignored is None:
            return self.loss(outputs, targets)
        is_counted = targets != self.ignored
        # The mean over no target would be NaN: without any, take class 0, and 0 as loss and gradient. Unlike an `if`,
        # this does not wait for a GPU.
        has_counted = is_counted.any()
        marked = targets if self.given == self.ignored else targets.where(is_counted, self.given)
        return self.loss(outputs, marked.where(has_counted, 0)) * has_counted


def get_original_loss(loss: object) -> object:
    """Return the loss that the data was given."""
    return loss.loss if isinstance(loss, AdaptedLoss) else loss
