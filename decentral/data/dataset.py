"""Training and test samples in one format for all sources."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import prod
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from decentral.data.encoding import Encoding
from decentral.data.mapping_samples import InputFormat
from decentral.data.outputs import IGNORED, PredictionFormat, get_original_loss
from decentral.data.stored_samples import Column, StoredColumn, select_samples
from decentral.data.streams import SampleStream
from decentral.data.targets import TargetReading, Targets
from decentral.errors import ConfigError


class Site(NamedTuple):
    """A node with test samples of its own."""

    name: str | None
    test: Tensor  # int64 indices of its test samples


@dataclass(frozen=True, eq=False)
class Data:
    """Training and test samples with their loss.

    Attributes:
        train_inputs: `(N, *sample_shape)`; if the user's function returned data sets, this and the next three
            attributes are lazy columns that load samples when indexed.
        train_targets: `(N,)` int64 classes, or several classes per sample, or `(N, ...)` floating values.
        test_inputs: `(M, *sample_shape)`.
        test_targets: like the training targets, `(M, ...)`.
        loss: function from the model's outputs `(b, outputs)` and targets `(b, ...)` to the mean loss `()`.
        classes: number of classes; None for regression.
        shards: int64 indices of each node's training samples, if the data is already split among nodes.
        optimum: flat minimizer of the mean training loss of a linear model without bias, if known.
        origins: `(N,)` int64, the source of each training sample (a topic, a writer), if known.
        class_names: name of each class, if they have names.
        origin_names: name of each origin, if they have names.
        read_as: how the targets were read, if the user's function returned arrays instead of a Data.
        versions: identifies this version of the data, for example by a digest; recorded with every run.
        stream: the training samples, if they can only be read in order; the tensors then hold the first ones.
        ignored: class whose targets are excluded from the loss and the metrics, such as 255 for pixels without a label;
            by default the `ignore_index` of torch's losses.
        encoding: how the rows of a table became these samples; None for other data.
        test_origins: `(M,)` int64, the source of each test sample, if each node is tested on the samples of its own
            sources.
        sites: each node's name and the indices of its test samples, if nodes have test samples of their own.
        checksum: checksum of the samples of all nodes, if each node has its own table. The tensors then hold only the
            samples of this process's nodes. The indices of other nodes, in `shards` and `sites`, are `meta` tensors,
            which have only a length.
        input_format: how inputs that are mappings are packed into a row of the tensors; None for other inputs.
        overlap: share of the test samples that are training samples, if both come from one data set of torch.
    """

    train_inputs: Column
    train_targets: Column
    test_inputs: Column
    test_targets: Column
    loss: Callable[[Tensor, Tensor], Tensor]
    classes: int | None
    shards: tuple[Tensor, ...] | None = None
    optimum: Tensor | None = None
    origins: Tensor | None = None
    class_names: Sequence[str] | None = None
    origin_names: Sequence[str] | None = None
    versions: Mapping[str, str] = field(default_factory=dict)
    read_as: TargetReading | None = None
    stream: SampleStream | None = None
    ignored: int = IGNORED
    encoding: Encoding | None = None
    test_origins: Tensor | None = None
    sites: tuple[Site, ...] = ()
    checksum: int | None = None
    input_format: InputFormat | None = None
    overlap: float = 0.0

    @property
    def is_local(self) -> bool:
        """Whether each node has its own table, whose samples must not leave the node."""
        return self.checksum is not None

    def select_site(self, node: int) -> "Data":
        """Return a copy with the test samples of one of the `sites`."""
        test = self.sites[node].test
        return replace(self, test_inputs=self.test_inputs[test], test_targets=self.test_targets[test], sites=())

    @property
    def loss_scale(self) -> float:
        """Factor that converts a loss to the units of the user's targets, if the targets are scaled for training."""
        return 1.0 if self.encoding is None else self.encoding.target_deviation**2

    def unscale(self, targets: Tensor) -> Tensor:
        """Return targets or predictions in the user's units."""
        return targets if self.encoding is None else self.encoding.unscale(targets)

    @cached_property
    def may_have_ignored(self) -> bool:
        """Whether some targets are ignored; also true if not all targets are known without loading the samples."""
        if self.classes is None:
            return False
        columns = self.train_targets, self.test_targets
        return self.stream is not None or any(
            isinstance(column, StoredColumn) or bool((column == self.ignored).any()) for column in columns
        )

    @property
    def outputs(self) -> int:
        """Number of outputs that the model must have."""
        return self.classes if self.classes is not None else prod(self.train_targets.shape[1:])

    def read_logits(self, outputs: Any, count: int) -> Tensor:
        """Return the logits `(count, ..., classes)` among a model's outputs for `count` samples without targets."""
        targets = torch.empty((count, *self.train_targets.shape[1:]), device="meta")
        prediction_format = PredictionFormat.of(get_original_loss(self.loss), self.classes)
        if (found := prediction_format.find(outputs, targets)) is None:
            raise ConfigError(f"the model returned no logits of shape {prediction_format.list_shapes(targets)[0]}")
        return prediction_format.align(found, targets)

    def with_test_samples_on(self, device: torch.device) -> "Data":
        """Return a copy with test samples and optimum on a device; training samples stay in CPU memory."""
        optimum = None if self.optimum is None else self.optimum.to(device)
        inputs, targets = self.test_inputs.to(device), self.test_targets.to(device)
        return replace(self, test_inputs=inputs, test_targets=targets, optimum=optimum)

    def select_training(self, kept: Tensor) -> "Data":
        """Return a copy with only the training samples at the indices `kept`. `shards` is unchanged."""
        inputs, targets = select_samples(self.train_inputs, kept), select_samples(self.train_targets, kept)
        origins = None if self.origins is None else self.origins[kept]
        return replace(self, train_inputs=inputs, train_targets=targets, origins=origins)

    @property
    def tensors(self) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """The training inputs, training targets, test inputs and test targets, for data that is held in memory."""
        parts = self.train_inputs, self.train_targets, self.test_inputs, self.test_targets
        assert not any(isinstance(part, StoredColumn) for part in parts)
        return cast("tuple[Tensor, Tensor, Tensor, Tensor]", parts)

    def iterate_test_samples(self, size: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the test samples in their order, `size` at a time, or fewer if they have to be loaded."""
        inputs, targets = self.test_inputs, self.test_targets
        if isinstance(inputs, Tensor) and isinstance(targets, Tensor):
            yield from zip(inputs.split(size), targets.split(size), strict=True)  # type: ignore[no-untyped-call]
        elif isinstance(inputs, StoredColumn):
            yield from inputs.samples.load_in_parts()

    @property
    def sample_shape(self) -> tuple[int, ...]:
        """Shape of one input."""
        return tuple(self.train_inputs.shape[1:])


def build_data(train_inputs: Column, test_inputs: Column, targets: Targets, class_names: Sequence[str] | None) -> Data:
    """Build a Data with the usual loss for its kind of targets."""
    loss = half_mean_squared_error if targets.classes is None else cross_entropy
    data = Data(train_inputs, targets.train, test_inputs, targets.test, loss, targets.classes)
    return replace(data, class_names=class_names, read_as=targets.reading, ignored=targets.ignored)


def half_mean_squared_error(outputs: Tensor, targets: Tensor) -> Tensor:
    """Compute `1/2 mean (outputs - targets)^2`, `()`; outputs `(b, 1)` match targets `(b,)`."""
    # nn.functional.mse_loss broadcasts first, and reshaping the outputs would add a step to the backward pass: on small
    # models these two would double the time. So the operator is called directly, on reshaped targets.
    loss: Tensor = torch.ops.aten.mse_loss.default(outputs, targets.reshape(outputs.shape))
    return loss / 2
