"""The sections `adaptive_batch:` and `optimizer.batch_scaling:`."""

from typing import Annotated, Literal

from pydantic import Field

from decentral.config.section import ByName, NameShorthand, Section


class FixedBatch(Section):
    """Batches keep `batch_size`; their samples are counted, for a comparison with sizes that adapt."""

    name: Literal["none"]


class GrowingBatch(Section):
    """Batches begin with `batch_size` and grow in multiples of it."""

    max_size: int = Field(1024, ge=2, le=2**20)
    """Largest size; no batch has more samples than its node."""
    agree_every: int | None = Field(None, ge=1)
    """Rounds after which each node takes the largest size that it or a neighbor asks for; sizes change only then. By
    default each node follows its own gradients at once."""


class DiveBatch(GrowingBatch):
    """After each epoch, a size in proportion to the diversity of the samples' gradients."""

    name: Literal["divebatch"]
    delta: float = Field(0.02, gt=0)
    """Share of an epoch that a batch gets if all gradients are orthogonal."""
    samples: int | None = Field(None, ge=2)
    """Samples in an epoch; by default those of the node. A stream needs it."""


class NormTest(GrowingBatch):
    """AdAdaGrad's test: a size at which the noise of a batch's gradient is at most eta times its norm."""

    name: Literal["norm-test"]
    eta: float = Field(0.5, gt=0)
    """The smaller, the larger the batches."""
    every: int = Field(1, ge=1)
    """Number of batches from one test to the next."""


AdaptiveBatch = Annotated[DiveBatch | NormTest | FixedBatch, ByName, NameShorthand]


class BatchScaling(Section):
    """The learning rate follows the batch size."""

    name: Literal["auto", "linear", "sqrt"] = "auto"
    """auto: linear for SGD, sqrt for Adam and its kin."""
    reference: int | None = Field(None, ge=1, le=10**9)
    """Batch size of a node for which `lr` holds; with `adaptive_batch` by default the first."""
