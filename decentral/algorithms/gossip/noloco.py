"""NoLoCo: many local steps, then an outer momentum step with one random other node, without a collective.

With W the mixing matrix, z_i node i's model at its last outer step, and x_i the same after H local steps:

    every round     x_i+ = x_i - eta g_i(x_i)
    every H-th      m_i+ = alpha m_i + beta sum_j w_ij (x_j - z_j) + gamma (sum_j w_ij z_j - z_i)
                    z_i+ = z_i + m_i+;   x_i = z_i+                                           m = 0 at first

`- eta g` stands for the step of the local optimizer, whose buffers each node keeps across outer steps. The paper's W
pairs all nodes at random in each outer step, with weights 1/2: topology complete, schedule random-matchings.

The two sums are one, sum_j w_ij v_j with v = beta x + (gamma - beta) z, so one vector is sent; the authors' code sends
two. With alpha = 0 and beta = gamma = 1 this is D-SGD with local steps.

A node that returns after a failure starts z from the model that it has taken, and m from 0.

Reference: Kolehmainen et al. 2025 (arXiv:2506.10911), whose code has gamma = beta = 0.7 and alpha = 0.5.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.interface.algorithm import Algorithm, State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class NoLoCoState(State):
    momentum: Tensor  # (d,) m
    anchor: Tensor  # (d,) z
    sent: Tensor  # (d,) scratch: v, then its mixture
    is_new: bool = False  # until the first step of a run that survives failures: x may be another node's


@dataclass(frozen=True, kw_only=True)
class NoLoCo(Algorithm):
    """NoLoCo (Kolehmainen et al. 2025): many local steps, then an outer momentum step with a random other node.

    The pairs are `topology: {name: complete, schedule: random-matchings}`; any other graph works too.
    """

    survives: ClassVar[bool] = True

    every: Annotated[int, Field(ge=1)] = 50
    """H: rounds between outer steps; each outer step exchanges one vector."""
    outer_lr: Annotated[float, Field(gt=0)] = 0.7
    """beta: share of the pair's mean change that an outer step takes."""
    outer_momentum: Annotated[float, Field(ge=0, lt=1)] = 0.5
    """alpha: momentum of the outer steps."""
    pull: Annotated[float | None, Field(gt=0)] = None
    """gamma: how far a node moves to its pair's mean model; outer_lr unless given."""

    @property
    def allows_robust_aggregation(self) -> bool:
        return True

    def init(self, x: Tensor, peer: Peer) -> NoLoCoState:
        local, anchor = self.local.bind(x, peer.layout), buffer(x).copy_(x)
        return NoLoCoState(x=x, local=local, momentum=buffer(x), anchor=anchor, sent=buffer(x), is_new=peer.survives)

    async def step(self, state: NoLoCoState, peer: Peer) -> Tensor:
        if state.is_new:
            state.anchor.copy_(state.x)
            state.is_new = False
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if (peer.round + 1) % self.every == 0:
            await self._outer_step(state, peer)
        return loss

    async def _outer_step(self, state: NoLoCoState, peer: Peer) -> None:
        gamma = self.outer_lr if self.pull is None else self.pull
        scaled = state.anchor * gamma  # rounded once, so that it cancels to the bit where no model has changed
        torch.sub(state.x, state.anchor, out=state.sent).mul_(self.outer_lr).add_(scaled)
        await peer.mix_(peer.meter.mark(state.sent, gamma), peer.round // self.every)
        state.momentum.mul_(self.outer_momentum).add_(state.sent.sub_(scaled))
        state.anchor.add_(state.momentum)
        state.x.copy_(state.anchor)
