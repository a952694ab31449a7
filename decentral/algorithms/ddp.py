"""torch's DistributedDataParallel (`runtime.ddp`), as a centralized baseline."""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from decentral.config.resolved_methods import given
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.plain_step import PlainStep

_OF_GOSSIP = (
    Guarantee.ROUNDS
    | Guarantee.LINEAR
    | Guarantee.KEPT_MEAN
    | Guarantee.WHOLE_MODELS
    | Guarantee.ROUNDING
    | Guarantee.ERROR_FEEDBACK
    | Guarantee.EXTRA_GOSSIP
)
"""Guarantees about the mixing of models with neighbors, which DDP does not do."""


@dataclass(frozen=True, kw_only=True)
class DDP(PlainStep):
    """Centralized baseline: torch's DistributedDataParallel. It needs real processes."""

    uses_torch_ddp: ClassVar[bool] = True
    needs_real_processes: ClassVar[bool] = True
    limits: ClassVar[Limits] = dict.fromkeys(_OF_GOSSIP, "is centralized")

    compression: Literal["none", "bf16", "fp16", "low-rank"] = "none"
    """Gradient compression: 16 bits per element, or PowerSGD with error feedback."""
    rank: Annotated[int, Field(ge=1)] = 1
    """Rank of PowerSGD, for `compression: low-rank`."""
    every: Annotated[int, Field(ge=1)] = 1
    """Number of minibatches whose gradients a node accumulates before it communicates."""
    bucket_mb: Annotated[float, Field(gt=0)] = 25.0
    """Size of DDP's gradient buckets, in MB. Each bucket is sent while the backward pass continues."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:  # noqa: ARG003  it has none
        compression = [] if options.compression == "none" else [options.compression]
        rank = [f"rank={options.rank}"] if options.compression == "low-rank" else []
        return [options.name, *compression, *rank, *given(options, "every", "bucket_mb")]
