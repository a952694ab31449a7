"""A mixer between groups of nodes that hold one model each; `hierarchical` describes the three ways."""

from copy import copy
from dataclasses import dataclass, replace
from itertools import pairwise
from math import prod
from typing import Any, ClassVar, Literal, Self

import torch
from torch import Tensor

from decentral.algorithms.mixers.exact import Exact
from decentral.algorithms.mixers.mixer import Mixer
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Block, Layout, Payload, Peer
from decentral.interface.resets import ResetLog
from decentral.primitives.weighted_sum import discard_rounding
from decentral.topology.mixing import Row
from decentral.topology.topology import Topology

GroupExchange = Literal["leaders", "ranks", "slices"]
_NOT_FOR_GROUPS = Guarantee.WHOLE_MODELS | Guarantee.EXTRA_GOSSIP | Guarantee.ABSENCE
_TRAITS = ("mixing", "uses_weights", "needs_common_init", "needs_whole_model", "sends_whole_model", "has_memory")


@dataclass(slots=True)
class GroupedState:
    inner: Any  # of the mixer between the groups
    part: Tensor | None  # (ceil(d / k),) of slices: this node's part of the model, padded with zeros
    whole: Tensor | None  # (d,) of leaders and slices: this node's term in the all-reduce that spreads the result


@dataclass(frozen=True, kw_only=True)
class Grouped(Mixer):
    """Runs `inner` on what a member exchanges for its group of `group` nodes, and gives all members the result."""

    guarantees: ClassVar[Guarantee] = Exact.guarantees & ~_NOT_FOR_GROUPS
    limits: ClassVar[Limits] = {
        Guarantee.WHOLE_MODELS: "runs an all-reduce in each group, which one Byzantine node can control",
        Guarantee.EXTRA_GOSSIP: "has one model at all nodes of a group, which would be sent many times",
    }

    inner: Mixer
    group: int
    between: GroupExchange

    def __post_init__(self) -> None:
        for trait in _TRAITS:
            object.__setattr__(self, trait, getattr(self.inner, trait))
        object.__setattr__(self, "consensus_step", getattr(self.inner, "consensus_step", None))
        object.__setattr__(self, "guarantees", self.inner.guarantees & ~_NOT_FOR_GROUPS)

    @property
    def follows_resets(self) -> bool:
        return self.inner.follows_resets

    def init(self, x: Tensor, peer: Peer) -> GroupedState:
        is_split = self.group > 1 and self.between != "ranks"
        part = x.new_zeros(-(-x.numel() // self.group)) if is_split and self.between == "slices" else None
        state = GroupedState(None, part, torch.zeros_like(x) if is_split else None)
        state.inner = self.inner.init(*self._select(state, x, peer))
        return state

    async def mix_(self, state: GroupedState, x: Tensor, peer: Peer, turn: int) -> None:
        message, narrowed = self._select(state, x, peer)
        await self.inner.mix_(state.inner, message, narrowed, turn)
        if state.whole is None:
            await self._equalize_(x, peer)
        else:
            discard_rounding(await self._spread(message, state.whole, peer), x, 0, out=x)

    async def start(self, state: GroupedState, x: Tensor, peer: Peer, turn: int) -> Any:
        message, narrowed = self._select(state, x, peer)
        return message, narrowed, await self.inner.start(state.inner, message, narrowed, turn)

    async def wait(self, state: GroupedState, x: Tensor, pending: Any, peer: Peer, turn: int) -> Any:  # noqa: ARG002
        message, narrowed, pending = pending
        return message, narrowed, await self.inner.wait(state.inner, message, pending, narrowed, turn)

    async def apply_(self, state: GroupedState, x: Tensor, pending: Any, peer: Peer, turn: int) -> None:
        message, narrowed, pending = pending
        if state.whole is None:
            await self.inner.apply_(state.inner, x, pending, peer, turn)
            await self._equalize_(x, peer)
            return
        change = torch.zeros_like(message)
        await self.inner.apply_(state.inner, change, pending, narrowed, turn)
        x.add_(await self._spread(change, state.whole, peer))

    def forget(self, state: GroupedState, neighbor: int) -> None:
        self.inner.forget(state.inner, neighbor)

    def for_topology(self, graph: Topology) -> Self:
        return replace(self, inner=self.inner.for_topology(graph))

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        is_of_member = len(payload) == 1 and (payload[0].dtype, payload[0].shape) == (x.dtype, x.shape)
        return payload if is_of_member else self.inner.decode_payload(payload, x, peer)

    async def average_gradient(self, gradient: Tensor, x: Tensor, peer: Peer) -> Tensor:  # noqa: ARG002
        """Return the group's mean of `gradient: (d,)`."""
        return await self.average(gradient, peer)

    async def average(self, x: Tensor, peer: Peer) -> Tensor:
        """Return the mean of `x: (d,)` over the group; over its living members, by their links, if the run survives."""
        first = peer.node - peer.node % self.group
        members = tuple(j for j in range(first, first + self.group) if j not in peer.lost)
        if not peer.survives:
            return await peer.all_reduce(x, members)
        others = tuple(j for j in members if j != peer.node)
        row = Row(peer.node, dict.fromkeys(members, 1 / len(members)), others)
        return x if self.group == 1 else await peer.mix_with_(x, row)

    async def _equalize_(self, x: Tensor, peer: Peer) -> None:
        """Average the members' models where they may differ: after a failure, or by a compressor's random numbers."""
        if self.group > 1 and (peer.survives or Guarantee.WHOLE_MODELS not in self.inner.guarantees):
            discard_rounding(await self.average(x, peer), x, self.group, out=x)

    def _select(self, state: GroupedState, x: Tensor, peer: Peer) -> tuple[Tensor, Peer]:
        """Return what this node exchanges, its model or its part of the model, and a peer with that layout."""
        if state.part is None:
            return x, peer
        own = self._own_slice(x, peer)
        narrowed = copy(peer)
        state.part[: own.stop - own.start] = x[own]
        narrowed.layout = _cut_layout(peer.layout, own.start, len(state.part))
        narrowed.resets = ResetLog()  # the part is a copy, which no loop writes
        return peer.meter.mark(state.part), narrowed

    def _own_slice(self, x: Tensor, peer: Peer) -> slice:
        """Return the slice of the spread result that this node contributes."""
        member = peer.node % self.group
        d = x.numel()
        if self.between == "leaders":
            return slice(0, 0 if member else d)
        size = -(-d // self.group)
        return slice(min(member * size, d), min((member + 1) * size, d))

    async def _spread(self, message: Tensor, whole: Tensor, peer: Peer) -> Tensor:
        own_slice = self._own_slice(whole, peer)
        # The all-reduce takes the mean of this number and k - 1 zeros, so multiply by k first.
        torch.mul(message[: own_slice.stop - own_slice.start], self.group, out=whole[own_slice])
        return await self.average(whole, peer)


def _cut_layout(layout: Layout, start: int, size: int) -> Layout:
    """Return the pieces of parameters, and the padding, in `size` numbers from `start`; each gets its own scale."""
    ends = {min(max(block.start + prod(block.shape) - start, 0), size) for block in layout}
    return tuple(Block(f"part.{first}", (end - first,), first) for first, end in pairwise(sorted({0, *ends, size})))
