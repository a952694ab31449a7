"""Synchronous all-reduce SGD, the centralized baseline, implemented with the same interface as all other methods.

    x+ = x - eta (1/n) sum_i g_i(x)

Every node holds the same x and applies the mean gradient with the local optimizer. g_i is the mean over the node's last
`every` minibatches.

Note: In virtual time this method replaces `ddp`, so its all-reduce overlaps with the backward pass.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.averaging_method import AveragingMethod
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class AccumulationState(State):
    accumulated: Tensor  # (d,) the sum of the gradients since the last step


@dataclass(frozen=True, kw_only=True)
class AllReduceSGD(AveragingMethod):
    """Centralized baseline: synchronous SGD on the mean gradient of all nodes."""

    averages_gradients: ClassVar[bool] = True

    every: Annotated[int, Field(ge=1)] = 1
    """Number of minibatches whose gradients a node accumulates before it communicates."""

    def init(self, x: Tensor, peer: Peer) -> State:
        local = self.local.bind(x, peer.layout)
        return State(x, local) if self.every == 1 else AccumulationState(x, local, buffer(x))

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        if not isinstance(state, AccumulationState):
            state.local.step(await self.average(gradient, peer))
            return loss
        state.accumulated.add_(gradient)
        if (peer.round + 1) % self.every == 0:
            own_mean = (state.accumulated / self.every).to(gradient.dtype)
            state.accumulated.zero_()
            state.local.step(await self.average(own_mean, peer), alike=True)
        return loss
