"""DiLoCo: many local steps, then one step of Nesterov momentum along their mean change over all nodes.

With z the model at the last outer step, x_i node i's model after H local steps, and n the number of nodes:

    every round     x_i+ = x_i - eta g_i(x_i)
    every H-th      Delta = z - (1/n) sum_j x_j
                    m+ = beta m + Delta;   z+ = z - gamma (Delta + beta m+);   x_i = z+        m = 0 at first

`- eta g` represents the step of the local optimizer, which is AdamW in the paper. Each node keeps the optimizer's state
across outer steps. gamma = 1 with beta = 0 is local SGD (`fedavg`). The mean is an all-reduce over all nodes, so this
is a centralized baseline. All nodes have the same z and m, up to the rounding of that sum.

Reference: Douillard et al. 2023 (arXiv:2311.08105), Algorithm 1, whose gamma and beta are the defaults.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.averaging_method import AveragingMethod
from decentral.algorithms.common_resets import agree_on_resets
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer
from decentral.primitives.weighted_sum import discard_rounding


@dataclass(slots=True)
class DiLoCoState(State):
    momentum: Tensor  # (d,) m
    anchor: Tensor  # (d,) z


@dataclass(frozen=True, kw_only=True)
class DiLoCo(AveragingMethod):
    """Centralized baseline: DiLoCo (Douillard et al. 2023), many local steps and then an outer Nesterov step."""

    follows_resets: ClassVar[bool] = True
    takes_common_steps: ClassVar[bool] = False

    every: Annotated[int, Field(ge=1)] = 50
    """H: rounds between outer steps."""
    outer_lr: Annotated[float, Field(gt=0)] = 0.7
    """gamma: learning rate of the outer step. 1 with `outer_momentum: 0` is plain averaging."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: Nesterov momentum of the outer steps."""

    def init(self, x: Tensor, peer: Peer) -> DiLoCoState:
        return DiLoCoState(x=x, local=self.local.bind(x, peer.layout), momentum=buffer(x), anchor=buffer(x).copy_(x))

    async def step(self, state: DiLoCoState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if (peer.round + 1) % self.every == 0:
            resets = await agree_on_resets(peer, peer.resets.find_in_period(peer.round, self.every))
            if self.compression == "none":
                with peer.meter.follow(state.x, 1 - 1 / peer.nodes):
                    mean = discard_rounding(await peer.all_reduce(state.x), state.anchor, peer.nodes, out=state.x)
                change = torch.sub(state.anchor, mean)
            else:
                change = await self.average(state.anchor - state.x, peer)
                peer.meter.record([(1, state.anchor), (-1, change), (-1, state.x)], 1 - 1 / peer.nodes)
                mean = torch.sub(state.anchor, change, out=state.x)
            resets.move_(state.anchor, mean)
            resets.zero_(change)
            state.momentum.mul_(self.outer_momentum).add_(change)
            state.anchor.add_(change, alpha=-self.outer_lr)
            state.anchor.add_(state.momentum, alpha=-self.outer_lr * self.outer_momentum)
            state.x.copy_(state.anchor)
        return loss
