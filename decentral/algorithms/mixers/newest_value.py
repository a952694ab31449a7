"""The gossip operator of `swift`: average with the latest model that each neighbor has pushed.

See `swift` for the equations.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, ClassVar, Literal, Self

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import Arrivals
from decentral.algorithms.mixers.asynchronous_mixer import AsynchronousMixer
from decentral.algorithms.mixers.mixer import LOCAL_STEP
from decentral.algorithms.sixteen_bits import widen
from decentral.config.options import Internal
from decentral.errors import ConfigError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Arrival, Peer, weighted_sum
from decentral.topology.influence_weights import compute_influence_weights
from decentral.topology.lazy_mixing import check_static_mixing
from decentral.topology.topology import Topology


@dataclass(slots=True)
class NewestState(Arrivals):
    drift: Tensor  # (d,) scratch: the change by averaging, until the local step is taken
    known: dict[int, Tensor]  # (d,) x_j' by neighbor
    expires: dict[int, float] = field(default_factory=dict)  # by neighbor, the last step in which x_j' is used


@dataclass(frozen=True, kw_only=True)
class NewestValueOptions:
    """Options of the mixer, and of `swift`."""

    memory: bool = True
    """Whether a neighbor's model is reused until a newer one arrives. If false, it is used once, and no copies are
    kept."""
    weights: Literal["topology", "ccs"] = "topology"
    """Averaging weights. `topology`: the topology's mixing weights. `ccs`: weights with which each node's loss counts
    in proportion to its `influence`."""
    influence: list[Annotated[float, Field(gt=0)]] = field(default_factory=list)
    """p_i of nodes 0, 1, ..., up to a common factor, for `weights: ccs`. By default all are equal. If p_i is node i's
    fraction of all steps, the mean of all models is preserved in expectation."""
    coefficients: Internal[Sequence[Mapping[int, float]]] = ()
    """w_ij of each node i for ccs, set by `for_topology`."""


@dataclass(frozen=True, kw_only=True)
class NewestValue(NewestValueOptions, AsynchronousMixer):
    """Wait-free gossip with the last models that neighbors have sent, as in swift."""

    published: ClassVar[tuple[str, ...]] = ("mixer",)

    @property
    def uses_weights(self) -> bool:  # type: ignore[override]
        return self.weights == "topology"

    @property
    def limits(self) -> Limits:  # type: ignore[override]
        return {} if self.uses_weights else {Guarantee.NEW_NEIGHBORS: "computes weights: ccs for the whole graph"}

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

    def describe_traffic(self) -> str:
        return "" if self.uses_weights else "; it computes its own weights, so the eigenvalues above do not apply"

    def init(self, x: Tensor, peer: Peer) -> NewestState:  # noqa: ARG002
        return NewestState(staleness=[], came={}, drift=torch.zeros_like(x), known={})

    async def start(self, state: NewestState, x: Tensor, peer: Peer, turn: int) -> None:  # noqa: ARG002
        await peer.push((self.round(x),))

    async def wait(self, state: NewestState, x: Tensor, pending: None, peer: Peer, turn: int) -> bool:  # noqa: ARG002
        if turn == LOCAL_STEP:
            return False
        has_jumped = await self._receive_models(state, x, peer)
        self._average(state, x, peer)
        return has_jumped

    def has_jumped(self, pending: bool) -> bool:
        return pending

    async def apply_(self, state: NewestState, x: Tensor, pending: bool, peer: Peer, turn: int) -> None:  # noqa: ARG002
        if turn != LOCAL_STEP:
            x.add_(state.drift)

    async def serve(self, state: NewestState, x: Tensor, peer: Peer) -> None:
        if self.max_delay is not None:  # otherwise no neighbor waits for pushes
            await peer.push((self.round(x),), last=True)
        while True:  # keep the newest models for a next segment
            self._record_models(state, x, await peer.poll(self.describe_payload(x), wait=True), peer)

    def forget(self, state: NewestState, neighbor: int) -> None:
        super().forget(state, neighbor)
        state.known.pop(neighbor, None)
        state.expires.pop(neighbor, None)

    async def _receive_models(self, state: NewestState, x: Tensor, peer: Peer) -> bool:
        """Read the models that have arrived, and wait if one is older than allowed; return whether x is a leader's."""
        if not self.memory:
            state.known.clear()
        arrivals = await peer.poll(self.describe_payload(x))
        leaders = self.find_leaders(state, arrivals, peer)
        self._record_models(state, x, arrivals, peer)
        if leaders:
            state.known = {leader: state.known[leader] for leader in leaders}
            x.copy_(state.known[leaders[0]])
        while self.has_stale_neighbor(state, peer):
            self._record_models(state, x, await peer.poll(self.describe_payload(x), wait=True), peer)
        return bool(leaders)

    def _record_models(self, state: NewestState, x: Tensor, arrivals: Mapping[int, Arrival], peer: Peer) -> None:
        for sender, arrival in arrivals.items():
            steps, sender_steps = state.count_steps(sender, arrival, peer)
            state.known[sender] = widen(arrival.payload[0], x)
            state.expires[sender] = peer.round + self.slowdown_limit * min(steps, sender_steps)
            if (discount := self.compute_discount(steps / sender_steps)) < 1:
                state.known[sender] = torch.lerp(x, state.known[sender], discount)
                state.expires[sender] = peer.round
        state.record_arrivals(arrivals, peer)

    def _average(self, state: NewestState, x: Tensor, peer: Peer) -> None:
        weights = dict(peer.row().weights if self.weights == "topology" else self.coefficients[peer.node])
        for neighbor in sorted(weights.keys() - {peer.node}):
            if neighbor in state.known and neighbor not in peer.lost and not self._has_expired(state, neighbor, peer):
                state.record_staleness(peer.round - state.came[neighbor])
            else:
                weights[peer.node] += weights.pop(neighbor)
        weights[peer.node] -= 1
        weighted_sum(weights, {peer.node: x} | state.known, out=state.drift)

    def _has_expired(self, state: NewestState, neighbor: int, peer: Peer) -> bool:
        # Older checkpoints lack `expires`.
        return peer.round > state.expires.get(neighbor, state.came[neighbor] + self.slowdown_limit)
