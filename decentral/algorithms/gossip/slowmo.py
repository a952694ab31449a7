"""SlowMo: tau rounds of a base method, then a momentum step along their total change.

With W the mixing matrix, eta the learning rate of the round, g_i(.) node i's minibatch gradient, z the models at the
last slow step and J x the mean of all models:

    every round     x+ = W (x - eta g(x))                      D-SGD; without gossip W = I, which is local SGD
    every tau-th    u+ = beta u + (z - J x) / eta
                    z+ = z - alpha eta u+;   x = z+            u = 0 and z = x before the first round

`- eta g` stands for the step of the local optimizer, which keeps its own momentum across slow steps. u is in units of
gradients, and scaled down if eta has risen since the last slow step (`rising_rate`). beta = 0 with alpha = 1 averages
all models every tau rounds. The mean J x is an all-reduce over all nodes, the one exception among gossip methods;
`average: none` uses x instead, and only gossip is sent.

Reference: Wang, Tantia, Ballas and Rabbat 2020 (arXiv:1910.00643), Algorithm 1, and SGP-SlowMo-noaverage of section 5.
"""

from dataclasses import dataclass
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.rising_rate import RescalingMethod
from decentral.fused import discard_rounding
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class SlowMoState(State):
    momentum: Tensor  # (d,) u
    anchor: Tensor  # (d,) z
    lr: float = 0.0  # eta of the last slow step; 0 before the first


@dataclass(frozen=True, kw_only=True)
class SlowMo(RescalingMethod):
    """SlowMo (Wang et al. 2020): D-SGD or local SGD, with a momentum step along the change of every tau rounds."""

    every: Annotated[int, Field(ge=1)] = 48
    """tau: rounds between slow steps."""
    slow_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.5
    """beta: momentum of slow steps; fairscale advises 0.2 for 4 nodes, 0.5 for 8, 0.6 for 16."""
    slow_lr: Annotated[float, Field(gt=0)] = 1.0
    """alpha: size of slow steps; 1 with slow_momentum 0 is plain averaging."""
    gossip: bool = True
    """Whether models mix in every round; if not, nodes take only local steps between slow steps."""
    average: Literal["exact", "none"] = "exact"
    """exact: all models are averaged before a slow step, by an all-reduce over all nodes. none: each node uses its own
    model, and only gossip is sent (SGP-SlowMo-noaverage)."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, graph]

    @property
    def allows_extra_gossip(self) -> bool:
        return self.average == "exact"

    @property
    def allows_robust_aggregation(self) -> bool:
        return self.gossip and self.average == "none"

    @property
    def needs_equal_models(self) -> bool:
        return self.average == "exact"

    def init(self, x: Tensor, peer: Peer) -> SlowMoState:
        return SlowMoState(x=x, local=self.local.bind(x, peer.layout), momentum=buffer(x), anchor=buffer(x).copy_(x))

    async def step(self, state: SlowMoState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if self.gossip:
            await peer.mix_(state.x)
        if (peer.round + 1) % self.every == 0:
            if self.average == "exact":
                discard_rounding(await peer.all_reduce(state.x), state.anchor, peer.nodes, out=state.x)
            self._slow_step(state)
        return loss

    def _slow_step(self, state: SlowMoState) -> None:
        lr = self.follow_rate_(state, state.momentum)
        change = torch.sub(state.anchor, state.x)
        state.momentum.mul_(self.slow_momentum).add_(change, alpha=1 / lr)
        state.anchor.add_(state.momentum, alpha=-self.slow_lr * lr)
        state.x.copy_(state.anchor)
