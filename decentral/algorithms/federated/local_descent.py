"""Local descent with periodic averaging, networked: local steps, then a mean over neighbors instead of at a server.

With W the mixing matrix, eta the learning rate, and g_i(.) node i's gradient over a minibatch or all of its samples:

    every round      x_i+ = x_i - eta g_i(x_i)
    every tau-th     x_i+ = sum_j w_ij x_j

`- eta g` represents the step of the local optimizer. With minibatches this is `dsgd` with `every`, and on a complete
graph local SGD. The analysis needs a bound on the diversity of gradients, which evaluations measure.

Reference: Haddadpour and Mahdavi 2019 (arXiv:1910.14425).
"""

from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.gossip import Gossip
from decentral.interface.peer import LossAndGradient, Peer


@dataclass(frozen=True, kw_only=True)
class LocalDescent(Gossip):
    """Local descent with periodic averaging over a graph (Haddadpour and Mahdavi 2019)."""

    every: Annotated[int, Field(ge=1)] = 10
    """tau: rounds between gossip steps."""
    gradient: Literal["minibatch", "full"] = "minibatch"
    """Samples of a local step: the next minibatch, or all that the node has."""

    @property
    def needs_samples(self) -> bool:
        return self.gradient == "full"

    @property
    def takes_all_samples(self) -> bool:
        return self.needs_samples

    async def compute_gradient(self, x: Tensor, peer: Peer) -> LossAndGradient:
        return await (peer.full_gradient(x) if self.needs_samples else peer.gradient(x))
