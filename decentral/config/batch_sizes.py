"""The sections `adaptive_batch:` and `optimizer.batch_scaling:`."""

from typing import Annotated, Literal

from pydantic import Field

from decentral.config.section import ByName, NameShorthand, Section


class FixedBatch(Section):
    """The batch size stays at `batch_size`, and samples are counted for comparisons."""

    name: Literal["none"]


class GrowingBatch(Section):
    """The batch size starts at `batch_size` and grows in multiples of it."""

    max_size: int = Field(1024, ge=2, le=2**20)
    """Largest batch size."""
    agree_every: int | None = Field(None, ge=1)
    """Rounds between changes of the batch size. Each node then takes the largest size that it or a neighbor requests.
    By default each node adapts at once, from its own gradients."""


class DiveBatch(GrowingBatch):
    """After each epoch, set the batch size in proportion to the diversity of the per-sample gradients."""

    name: Literal["divebatch"]
    delta: float = Field(0.02, gt=0)
    """Batch size as a fraction of an epoch, if all gradients are orthogonal."""
    samples: int | None = Field(None, ge=2)
    """Samples per epoch; by default the node's number of samples. Required for streamed data."""


class NormTest(GrowingBatch):
    """AdAdaGrad's norm test: choose a batch size at which the gradient noise is at most eta times the gradient norm."""

    name: Literal["norm-test"]
    eta: float = Field(0.5, gt=0)
    """Tolerated ratio of noise to norm. Smaller values give larger batches."""
    every: int = Field(1, ge=1)
    """Batches between tests."""


AdaptiveBatch = Annotated[DiveBatch | NormTest | FixedBatch, ByName, NameShorthand]


class BatchScaling(Section):
    """Scales the learning rate with the batch size."""

    name: Literal["auto", "linear", "sqrt"] = "auto"
    """auto: linear for SGD, sqrt for Adam and its variants."""
    reference: int | None = Field(None, ge=1, le=10**9)
    """Per-node batch size to which `lr` applies; with `adaptive_batch`, by default the initial batch size."""
