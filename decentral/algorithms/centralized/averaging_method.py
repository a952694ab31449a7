"""Centralized methods that average a vector of all nodes, whose numbers may have 16 bits on the way.

torch's DDP has the same two compressions of gradients. Models are averaged by their changes since the last mean: bf16
has 8 significant bits, so a model sent whole would lose every change below 1/256 of its numbers.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

from torch import Tensor

from decentral.algorithms.sixteen_bits import SixteenBits, round_vector
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class AveragingMethod(Algorithm):
    """A centralized baseline whose nodes average gradients or changes by an all-reduce."""

    centralized: ClassVar[bool] = True
    averages_gradients: ClassVar[bool] = False  # as torch's DDP does, during the backward pass

    compression: SixteenBits = "none"
    """Run the all-reduce in 16 bits per element."""

    async def average(self, x: Tensor, peer: Peer) -> Tensor:
        """Return the mean of `x: (d,)` over all nodes."""
        mean = await peer.all_reduce(round_vector(x, self.compression), of_gradient=self.averages_gradients)
        return mean.to(x.dtype)

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [*super().label(options, graph), "" if options.compression == "none" else options.compression]
