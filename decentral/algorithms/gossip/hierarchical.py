"""Gossip between groups: the nodes of a group average by all-reduce, and the groups mix models on a graph of groups.

With N groups of k members, W the (N, N) mixing matrix of the groups, and g_m(.) member m's minibatch gradient:

    g_G(x) = (1/k) sum_{m in G} g_m(x)                         inside, by all-reduce, in every round
    x_G+   = sum_H w_GH (x_H - eta g_H(x_H))                   between, adapt-then-combine; the other orders as in dsgd

All members of a group hold the same model, so this is D-SGD on the graph of groups with each group's mean gradient. It
is made for hosts of k GPUs each, whose traffic inside a group stays on the host. Node n is member n mod k of group n
div k, as launchers number the ranks of hosts. Traffic between groups, for d numbers and degree D:

    leaders   member 0 exchanges its model with the other leaders, D d, and spreads the result inside by an all-reduce
              to which the others add zeros
    ranks     each member exchanges with the members of the same index, D d each and k D d in all; nothing is spread
    slices    each exchanges its k-th part with the members of the same index, D d / k each and D d in all; an
              all-reduce, to which each adds zeros outside its part, joins the parts

Spreading is exact whatever the order of the sum, since all but one of its terms are 0; if k is no power of two, the
mean rounds once. With adapt-while-communicate, the drift is spread in place of the model.

Reference: Lin, Stich, Patel and Jaggi 2020 (arXiv:1808.07217), whose hierarchical local SGD averages inside a host more
often than between hosts; there all hosts average, here they gossip.
"""

from dataclasses import dataclass
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.gossip.dsgd import Order
from decentral.config.options import REQUIRED
from decentral.fused import discard_rounding
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Peer

GroupExchange = Literal["leaders", "ranks", "slices"]


@dataclass(slots=True)
class HierarchicalState(State):
    drift: Tensor | None  # (d,) of adapt-while-communicate: the change by mixing, until the local step is taken
    part: Tensor | None  # (ceil(d / k),) of slices: this node's part of the model, padded with zeros
    whole: Tensor | None  # (d,) of leaders and slices: this node's term in the all-reduce that spreads the result


@dataclass(frozen=True, kw_only=True)
class Hierarchical(Algorithm):
    """Gossip between groups of nodes that average by all-reduce inside; `topology` is the graph of the groups."""

    group: Annotated[int, Field(ge=1), REQUIRED] = 1
    """Number of nodes per group, for example the GPUs of a host; it must divide `nodes`."""
    between: GroupExchange = "leaders"
    """How groups exchange models. leaders: one rank per group; ranks: every rank, with the ranks of the same index;
    slices: as ranks, but a slice each. leaders and slices send one model per group and neighbor, ranks one per rank."""
    order: Order = "adapt-then-combine"
    """Order of the local step and the mixing between groups, as in dsgd."""
    every: Annotated[int, Field(ge=1)] = 1
    """tau: groups mix in every tau-th round only; inside a group, gradients are averaged in every round."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, str(options.group), options.between, *super().label(options, graph)[1:]]

    def init(self, x: Tensor, peer: Peer) -> HierarchicalState:
        return HierarchicalState(
            x=x,
            local=self.local.bind(x, peer.layout),
            drift=torch.zeros_like(x) if self.order == "adapt-while-communicate" else None,
            part=x.new_zeros(-(-x.numel() // self.group)) if self.between == "slices" else None,
            whole=None if self.between == "ranks" else torch.zeros_like(x),
        )

    async def step(self, state: HierarchicalState, peer: Peer) -> Tensor:
        if (peer.round + 1) % self.every:
            return await self._local_step(state, peer)
        turn = peer.round // self.every
        if self.order == "adapt-then-combine":
            loss = await self._local_step(state, peer)
            await self._mix(state, peer, turn)
            return loss
        if self.order == "combine-then-adapt":
            await self._mix(state, peer, turn)
            return await self._local_step(state, peer)
        return await self._adapt_while_communicating(state, peer, turn)

    def _group_members(self, peer: Peer) -> tuple[int, ...]:
        first = peer.node - peer.node % self.group
        return tuple(range(first, first + self.group))

    async def _local_step(self, state: HierarchicalState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(await peer.all_reduce(gradient, self._group_members(peer)))
        return loss

    async def _mix(self, state: HierarchicalState, peer: Peer, turn: int) -> None:
        message = self._build_message(state, peer)
        await peer.mix_(message, turn)
        if state.whole is not None:
            discard_rounding(await self._spread(message, state.whole, peer), state.x, 0, out=state.x)

    def _build_message(self, state: HierarchicalState, peer: Peer) -> Tensor:
        """Return what this node exchanges: its model, or its part of the model."""
        if state.part is None:
            return state.x
        own = state.x[self._own_slice(state.x, peer)]
        state.part[: own.numel()] = own
        return peer.meter.mark(state.part)

    def _own_slice(self, x: Tensor, peer: Peer) -> slice:
        """Return the slice of the spread result that this node contributes."""
        member, d = peer.node % self.group, x.numel()
        if self.between == "leaders":
            return slice(0, 0 if member else d)
        size = -(-d // self.group)
        return slice(min(member * size, d), min((member + 1) * size, d))

    async def _spread(self, message: Tensor, whole: Tensor, peer: Peer) -> Tensor:
        own_slice = self._own_slice(whole, peer)
        # The all-reduce takes the mean of this number and k - 1 zeros, so multiply by k first.
        torch.mul(message[: own_slice.stop - own_slice.start], self.group, out=whole[own_slice])
        return await peer.all_reduce(whole, self._group_members(peer))

    async def _adapt_while_communicating(self, state: HierarchicalState, peer: Peer, turn: int) -> Tensor:
        assert state.drift is not None
        message = self._build_message(state, peer)
        ticket = await peer.post((message,), turn)
        loss, gradient = await peer.gradient(state.x)
        gradient = await peer.all_reduce(gradient, self._group_members(peer))
        drift = state.drift[: message.numel()]
        peer.drift(message, await peer.collect(ticket), turn, out=drift)
        if state.whole is not None:
            state.drift.copy_(await self._spread(drift, state.whole, peer))
        state.local.step(gradient)
        state.x.add_(state.drift)
        return loss
