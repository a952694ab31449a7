"""SWIFT, wait-free gossip: a node averages with the last models that its neighbors have sent.

With W the mixing matrix, eta the learning rate, g_i(.) node i's minibatch gradient and x_j' the newest model that node
i has received from its neighbor j, node i repeats without waiting:

    push x_i to the neighbors;      g = g_i(x_i)
    in every tau-th step            x_i+ = w_ii x_i + sum_j w_ij x_j' - eta g
    in the others                   x_i+ = x_i - eta g

`- eta g` stands for the step of the local optimizer. The weight of a neighbor that has sent nothing yet is added to
that of x_i. If all nodes are equally fast and messages take no time, x_j' is x_j of the same step, and this is D-SGD in
the order adapt-while-communicate, to the bit.

With `memory`, x_j' is used until a newer one arrives; without, only once: slow neighbors pull less, and no copies are
kept. The model of a neighbor that has failed is used no longer.

A model that is used for ever holds its neighbors where it is. So with S = `max_slowdown`, x_j' expires after S steps of
node i, or S times the steps that both made between j's last two pushes, which slow links and tau make more than 1. If
one of them made s > S times as many of those steps as the other:

    node i did      x_j' <- x_i + (x_j' - x_i) / s, which is used once
    node j did      x_i <- x_j', and node i drops the models of neighbors that are not as far ahead

A node that steps twice as often also averages twice as often, so each of its steps lasts half as long: with `memory`
and a symmetric W, all losses count equally in the long run, if none is more than S times slower. With
`weights: ccs`, W is built so that node i's loss counts as p_i, its influence. If p_i are the nodes' shares of all
steps, the mean of all models is kept in expectation too (`topology.influence_weights`).

Reference: Bornstein, Rabbani, Wang, Bedi and Huang 2023 (ICLR, arXiv:2210.14026), Algorithms 1 and 2.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, ClassVar, Literal, Self

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod, AsynchronousState
from decentral.config.options import Internal
from decentral.errors import ConfigError
from decentral.interface.peer import Arrival, Peer, weighted_sum
from decentral.topology.influence_weights import compute_influence_weights
from decentral.topology.lazy_mixing import check_static_mixing
from decentral.topology.topology import Topology


@dataclass(slots=True)
class SwiftState(AsynchronousState):
    drift: Tensor  # (d,) scratch: the change by averaging, until the local step is taken
    known: dict[int, Tensor]  # (d,) x_j' by neighbor
    expires: dict[int, float] = field(default_factory=dict)  # by neighbor, the last step in which x_j' is used


@dataclass(frozen=True, kw_only=True)
class Swift(AsynchronousMethod):
    """SWIFT (Bornstein et al. 2023): wait-free gossip with the last models that neighbors have sent."""

    survives: ClassVar[bool] = True

    every: Annotated[int, Field(ge=1)] = 1
    """tau: average in every tau-th of a node's own steps only."""
    memory: bool = True
    """Whether a neighbor's model is used until a newer one arrives; if not, it is used once, and no copies are kept."""
    weights: Literal["topology", "ccs"] = "topology"
    """Averaging weights: the topology's; or ccs, by which each node's loss counts in proportion to influence."""
    influence: list[Annotated[float, Field(gt=0)]] = field(default_factory=list)
    """p_i of nodes 0, 1, ..., up to a common factor, for ccs; equal unless given. If they are the nodes' shares of all
    steps, the mean of all models is kept in expectation."""
    coefficients: Internal[Sequence[Mapping[int, float]]] = ()
    """w_ij of each node i for ccs, set by `for_topology`."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, graph, "" if options.weights == "topology" else options.weights]

    @property
    def uses_weights(self) -> bool:
        return self.weights == "topology"

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        check_static_mixing(graph, "an asynchronous method whose nodes push to all neighbors")
        return graph, ""

    def for_topology(self, graph: Topology) -> Self:
        if self.weights == "topology":
            if self.influence:
                raise ConfigError("found influence, which the topology's weights do not use; add weights: ccs")
            return self
        if graph.schedule.kind != "symmetric":
            raise ConfigError(f"found one-way links in {graph.name}; weights: ccs needs links in both directions")
        return replace(self, coefficients=compute_influence_weights(graph, self.influence))

    def init(self, x: Tensor, peer: Peer) -> SwiftState:
        local = self.local.bind(x, peer.layout)
        return SwiftState(x=x, local=local, staleness=[], came={}, drift=torch.zeros_like(x), known={})

    async def step(self, state: SwiftState, peer: Peer) -> Tensor:
        await peer.push((state.x,))
        loss, gradient = await peer.gradient(state.x)
        is_averaging = (peer.round + 1) % self.every == 0
        if is_averaging:
            await self._receive_models(state, peer)
            self._average(state, peer)
        state.local.step(gradient)
        if is_averaging:
            state.x.add_(state.drift)
        return loss

    async def serve(self, state: SwiftState, peer: Peer) -> Tensor:
        if self.max_delay is not None:  # otherwise no neighbor waits for pushes
            await peer.push((state.x,), last=True)
        while True:  # keep the newest models for a next segment
            self._record_models(state, await peer.poll((state.x,), wait=True), peer)

    def forget(self, state: SwiftState, neighbor: int) -> None:
        super().forget(state, neighbor)
        state.known.pop(neighbor, None)
        state.expires.pop(neighbor, None)

    async def _receive_models(self, state: SwiftState, peer: Peer) -> None:
        """Read the models that have arrived; wait if one neighbor's is older than allowed."""
        if not self.memory:
            state.known.clear()
        arrivals = await peer.poll((state.x,))
        leaders = self.find_leaders(state, arrivals, peer)
        self._record_models(state, arrivals, peer)
        if leaders:
            state.known = {leader: state.known[leader] for leader in leaders}
            state.x.copy_(state.known[leaders[0]])
        while self.has_stale_neighbor(state, peer):
            self._record_models(state, await peer.poll((state.x,), wait=True), peer)

    def _record_models(self, state: SwiftState, arrivals: Mapping[int, Arrival], peer: Peer) -> None:
        for sender, arrival in arrivals.items():
            steps, sender_steps = state.count_steps(sender, arrival, peer)
            state.known[sender] = arrival.payload[0]
            state.expires[sender] = peer.round + self.slowdown_limit * min(steps, sender_steps)
            if (discount := self.compute_discount(steps / sender_steps)) < 1:
                state.known[sender] = torch.lerp(state.x, arrival.payload[0], discount)
                state.expires[sender] = peer.round
        state.record_arrivals(arrivals, peer)

    def _average(self, state: SwiftState, peer: Peer) -> None:
        weights = dict(peer.row().weights if self.weights == "topology" else self.coefficients[peer.node])
        for neighbor in sorted(weights.keys() - {peer.node}):
            if neighbor in state.known and neighbor not in peer.lost and not self._has_expired(state, neighbor, peer):
                state.record_staleness(peer.round - state.came[neighbor])
            else:
                weights[peer.node] += weights.pop(neighbor)
        weights[peer.node] -= 1
        weighted_sum(weights, {peer.node: state.x} | state.known, out=state.drift)

    def _has_expired(self, state: SwiftState, neighbor: int, peer: Peer) -> bool:
        # Older checkpoints lack `expires`.
        return peer.round > state.expires.get(neighbor, state.came[neighbor] + self.slowdown_limit)
