"""Local descent with periodic averaging, networked: local steps, then a mean over neighbors instead of at a server.

With W the mixing matrix, eta the learning rate, and g_i(.) node i's gradient over a minibatch or all of its samples:

    every round      x_i+ = x_i - eta g_i(x_i)
    every tau-th     x_i+ = sum_j w_ij x_j

`- eta g` stands for the step of the local optimizer. With minibatches this is `dsgd` with `every`, and on a complete
graph local SGD. The analysis needs a bound on the diversity of gradients, which evaluations measure.

Reference: Haddadpour and Mahdavi 2019 (arXiv:1910.14425); from its abstract and from memory.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from pydantic import Field
from torch import Tensor

from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class LocalDescent(Algorithm):
    """Local descent with periodic averaging over a graph (Haddadpour and Mahdavi 2019)."""

    survives: ClassVar[bool] = True

    every: Annotated[int, Field(ge=1)] = 10
    """tau: rounds between gossip steps."""
    gradient: Literal["minibatch", "full"] = "minibatch"
    """Samples of a local step: the next minibatch, or all that the node has."""

    @property
    def needs_samples(self) -> bool:
        return self.gradient == "full"

    @property
    def allows_extra_gossip(self) -> bool:
        return True

    @property
    def allows_robust_aggregation(self) -> bool:
        return True

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await (peer.full_gradient(state.x) if self.needs_samples else peer.gradient(state.x))
        state.local.step(gradient)
        if (peer.round + 1) % self.every == 0:
            await peer.mix_(state.x, peer.round // self.every)
        return loss
