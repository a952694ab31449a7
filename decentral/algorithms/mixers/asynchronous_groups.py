"""An asynchronous mixer between groups whose members step together; `hierarchical` has the equations."""

from dataclasses import dataclass, replace
from typing import Any, Self

import torch
from torch import Tensor

from decentral.algorithms.mixers.mixer import Mixer
from decentral.errors import ConfigError
from decentral.interface.guarantees import NOTHING, Guarantee
from decentral.interface.peer import Payload, Peer
from decentral.primitives.weighted_sum import discard_rounding
from decentral.topology.topology import Topology


@dataclass(frozen=True, kw_only=True)
class AsynchronousGroups(Mixer):
    """Runs `inner` at the first node of each `group`, whose model the others take when they average gradients.

    In a run that survives failures it runs at all members, which average their models with their gradients.
    """

    inner: Mixer
    group: int

    def __post_init__(self) -> None:
        for trait in ("is_asynchronous", "staleness_counts", "mixing", "uses_weights"):
            object.__setattr__(self, trait, getattr(self.inner, trait))
        lacks = NOTHING if getattr(self.inner, "max_delay", None) is None else Guarantee.SURVIVAL
        object.__setattr__(self, "guarantees", self.inner.guarantees & ~lacks)
        object.__setattr__(self, "limits", dict.fromkeys(lacks, "has max_delay, with which groups could deadlock"))

    @property
    def follows_resets(self) -> bool:
        return self.inner.follows_resets

    @property
    def never_waits(self) -> bool:
        return self.inner.never_waits  # for other groups; the members of one have the same number of steps

    def init(self, x: Tensor, peer: Peer) -> Any:
        return self.inner.init(x, peer)

    async def start(self, state: Any, x: Tensor, peer: Peer, turn: int) -> Any:
        return await self.inner.start(state, x, peer, turn) if self._leads(peer) else None

    async def wait(self, state: Any, x: Tensor, pending: Any, peer: Peer, turn: int) -> Any:
        return await self.inner.wait(state, x, pending, peer, turn) if self._leads(peer) else None

    async def apply_(self, state: Any, x: Tensor, pending: Any, peer: Peer, turn: int) -> None:
        if self._leads(peer):
            await self.inner.apply_(state, x, pending, peer, turn)

    async def serve(self, state: Any, x: Tensor, peer: Peer) -> None:
        # Members may stop at different steps, so each stays in the all-reduces until none has a gradient.
        while not peer.survives and await self._share_(x, torch.zeros_like(x), 0, peer):
            pass
        if self._leads(peer):
            await self.inner.serve(state, x, peer)

    async def average_gradient(self, gradient: Tensor, x: Tensor, peer: Peer) -> Tensor:
        """Overwrite `gradient: (d,)` with the mean of the members that still step, and x with the group's model."""
        return gradient.div_(await self._share_(x, gradient, 1, peer))

    async def _share_(self, x: Tensor, gradient: Tensor, steps: int, peer: Peer) -> float:
        """Average `gradient` and `steps` over the group, and spread x, in one all-reduce; return the second mean."""
        first = peer.node - peer.node % self.group
        weight = 1 if peer.survives else self.group * self._leads(peer)
        term = torch.cat([x * weight, gradient, x.new_full((1,), steps)])
        mean = await peer.all_reduce(term, tuple(range(first, first + self.group)))
        discard_rounding(mean[: len(x)], x, self.group * peer.survives, out=x)
        gradient.copy_(mean[len(x) : -1])
        return steps if x.is_meta else float(mean[-1])

    def _leads(self, peer: Peer) -> bool:
        return peer.survives or peer.node % self.group == 0

    def forget(self, state: Any, neighbor: int) -> None:
        self.inner.forget(state, neighbor)

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        return self.inner.decode_payload(payload, x, peer)

    def resume(self, state: Any, peer: Peer) -> None:
        self.inner.resume(state, peer)

    def come_back(self, state: Any) -> None:
        self.inner.come_back(state)

    def follow_jump(self, state: Any) -> None:
        self.inner.follow_jump(state)

    def weigh_model(self, state: Any) -> float | None:
        return self.inner.weigh_model(state)

    def staleness(self, state: Any) -> list[int]:
        return self.inner.staleness(state)

    def describe_traffic(self) -> str:
        return "; a leader's replies to other groups, if the gossip operator sends any, are not included"

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        if graph.nodes == 1:  # its all-reduce would share the group of all ranks with the detection of the run's end
            raise ConfigError(
                f"found one group of all {self.group} nodes, which has no other group to mix with asynchronously; use "
                "a smaller `group`, or omit `mixer`"
            )
        return self.inner.adapt_topology(graph)

    def for_topology(self, graph: Topology) -> Self:
        between = graph.graph.copy()
        between.remove_edges_from((i, j) for i, j in graph.edges if i // self.group == j // self.group)
        return replace(self, inner=self.inner.for_topology(Topology(graph.name, between, graph.schedule)))
