"""Asynchronous gradient push: SGP in which nodes add the messages that have arrived, and never wait.

With A a mixing matrix whose columns sum to 1, eta the learning rate, g_i(.) node i's minibatch gradient, u the push-sum
numerator, w the push-sum weight (initially 1) and z = u / w the model, node i repeats:

    y = w z';    z' = z - eta g_i(z)
    push (y, w) to the neighbors, which add it to earlier pushes that they have not read yet
    u <- a_ii y + sum_j a_ij Y_j;     w <- a_ii w + sum_j a_ij W_j;     z = u / w

(Y_j, W_j) is the sum of everything that j has pushed since node i last polled, or 0. However late the messages are, no
push-sum mass is lost: the sum of w over all nodes and messages in flight stays n, and the sum of u changes only by
gradient steps. `- eta g` is the optimizer's step at z.

A node's step enters the sum with its weight w. A fast node gives away weight faster than it receives any, so each of
its steps counts less, by exactly the factor by which it takes more steps. Without this weighting (`weigh` false: y = w
z + z' - z, as in SGP), a node with little weight would move its model by eta g / w at once. If all nodes are equally
fast and messages take no time, this is SGP bit for bit: with `weigh` if rows sum to 1, and without `weigh` on any
graph.

So with `weigh`, all nodes' losses count equally if the rows of A sum to 1 too. Without it, all steps have equal weight,
as in the paper, and with non-IID data the model is biased toward fast nodes.

A stalled node soon holds nearly all the weight, together with stale models, which would replace all other models when
the node resumes. So the weight is kept, but the stale model is discounted. If node i or j has taken s > `max_slowdown`
times as many steps as the other since j's last push:

    i is ahead      Y_j <- W_j (z + (Y_j / W_j - z) / s)
    j is ahead      z <- Y_j / W_j; repeated at j's next push, which is recent, before node i pushes again

During a stall, the other nodes' weights would reach 0. A weight below the constant `MIN_WEIGHT` is raised to that
value, so that these nodes continue to mix. Without `max_slowdown`, such a node sends nothing until a message arrives.
Steps are always weighted if w is below 1 / `max_slowdown`.

With 16 bits, summing pushes in transit would lose the small ones. So a push replaces earlier ones, and contains the
rounded z' and the sum of all w pushed so far. W_j is the increase of that sum, and Y_j is W_j times the newest z'. The
sum of w is preserved exactly, and the sum of u approximately.

If a node fails, its u and w are lost, and so are the pushes in flight to it. Its neighbors then keep what they would
have sent it. A node that rejoins starts from a neighbor's z with weight 1.

References: Assran and Rabbat 2020 (arXiv:1803.08950), Algorithm 2, for push-sum with delays and sums; Assran, Loizou,
Ballas and Rabbat 2019 (arXiv:1811.10792) for SGP. Weighting steps by w is this project's addition.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.asynchronous.asynchronous_method import AsynchronousMethod, AsynchronousState
from decentral.algorithms.directed.push_sum import divide_sums_, record_distance, weigh_step_
from decentral.algorithms.sixteen_bits import SixteenBits, describe_rounded, round_vector, widen
from decentral.errors import ConfigError
from decentral.interface.peer import FINAL_PUSH, Arrival, Payload, Peer
from decentral.primitives.placement import find_widest_dtype
from decentral.topology.lazy_mixing import check_static_mixing
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.sum_conditions import check_push_sum
from decentral.topology.topology import Topology

MIN_WEIGHT = 1e-6


@dataclass(slots=True)
class AsyncPushState(AsynchronousState):
    weight: Tensor  # () w, float64
    half: Tensor  # (d,) scratch: y
    leaders: list[int] = field(default_factory=list)  # that have left the node behind, until it has a recent model
    pushed: Tensor | None = None  # () with 16 bits: the sum of w over all pushes
    polled: dict[int, Tensor] = field(default_factory=dict)  # () that sum of each neighbor, at its last push here


@dataclass(frozen=True, kw_only=True)
class AsyncGradientPush(AsynchronousMethod):
    """Asynchronous gradient push (Assran and Rabbat 2020): push-sum whose mass may arrive late but is never lost."""

    mixing: ClassVar[MatrixKind] = "column-stochastic"
    survives: ClassVar[bool] = True
    staleness_counts: ClassVar[str] = "a node's own steps without a push from the neighbor"
    beyond_paper: ClassVar[tuple[str, ...]] = ("compression", "every")

    weigh: bool = True
    """Whether each step is scaled by the node's push-sum weight, so that fast nodes do not dominate."""
    every: Annotated[int, Field(ge=1)] = 1
    """tau: push and poll once every tau steps of the node."""
    compression: SixteenBits = "none"
    """Send models in 16 bits per element. Push-sum weights keep their full precision."""

    def __post_init__(self) -> None:
        if self.compression != "none" and not self.weigh:
            raise ConfigError(
                "found weigh: false with compression, whose pushes are always weighted models; omit one of them"
            )

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        check_static_mixing(graph, "an asynchronous method whose nodes push to all neighbors")
        check_push_sum(graph, 0)
        return graph, ""

    def init(self, x: Tensor, peer: Peer) -> AsyncPushState:
        local, one = self.local.bind(x, peer.layout), x.new_ones((), dtype=find_widest_dtype(x.device))
        pushed = None if self.compression == "none" else torch.zeros_like(one)
        return AsyncPushState(x, local, [], {}, weight=one, half=torch.zeros_like(x), pushed=pushed)

    async def step(self, state: AsyncPushState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        if state.leaders and not await self._catch_up(state, peer):
            state.local.step(gradient)
            return loss
        if self.slowdown_limit < inf:
            state.weight.clamp_(min=MIN_WEIGHT)
        weight = 1.0 if state.weight.is_meta else state.weight.item()
        if self.weigh or weight * self.slowdown_limit < 1:
            state.local.step(gradient)
            torch.mul(state.x, state.weight, out=state.half)
        else:
            state.half.copy_(state.x)
            state.local.step(gradient)
            weigh_step_(state.half, state.x, state.weight)
        own: Payload = (state.half, state.weight)
        if (peer.round + 1) % self.every:
            self._add_up(state, peer, 1.0, own, {})
            return loss
        sends = weight >= MIN_WEIGHT
        kept = peer.row().weights[peer.node] if sends else 1.0  # now, since a receiver may fail after the push
        if sends:
            await self._push(state, own, peer)
        self._add_or_follow(state, peer, kept, own, await self._poll(state, own, peer))
        while self.has_stale_neighbor(state, peer):
            await self._wait_and_add(state, peer)
        return loss

    async def serve(self, state: AsyncPushState, peer: Peer) -> Tensor:
        if self.max_delay is not None:  # otherwise no neighbor waits for pushes
            nothing = torch.zeros_like(state.half), torch.zeros_like(state.weight)
            await self._push(state, nothing, peer, last=True)
        while True:
            await self._wait_and_add(state, peer)

    def forget(self, state: AsyncPushState, neighbor: int) -> None:
        super().forget(state, neighbor)
        state.leaders = [leader for leader in state.leaders if leader != neighbor]
        state.polled.pop(neighbor, None)

    async def _push(self, state: AsyncPushState, own: Payload, peer: Peer, last: bool = False) -> None:
        if state.pushed is None:
            await peer.push(own, adds=True, last=last)
        else:
            state.pushed = state.pushed + own[1]
            await peer.push((round_vector(state.x, self.compression), own[1], state.pushed), last=last)

    async def _poll(self, state: AsyncPushState, own: Payload, peer: Peer, wait: bool = False) -> Mapping[int, Arrival]:
        """Return (Y_j, W_j) of the neighbors that have pushed."""
        if state.pushed is None:
            return await peer.poll(own, wait=wait)
        if peer.round < self.every:  # a node that is there from the start is owed all that has been pushed
            state.polled = {j: torch.zeros_like(own[1]) for j in peer.row().sources} | state.polled
        like, arrivals = (describe_rounded(state.x, self.compression), own[1], state.pushed), {}
        for sender, arrival in (await peer.poll(like, wait=wait)).items():
            model, newest, pushed = arrival.payload
            # If either end has rejoined, only the newest push is known to be for this node.
            weight = torch.maximum(pushed - state.polled.get(sender, pushed), newest)
            state.polled[sender] = pushed.clone()
            arrivals[sender] = arrival._replace(payload=(widen(model, state.x) * weight, weight))
        return arrivals

    async def _wait_and_add(self, state: AsyncPushState, peer: Peer) -> None:
        """Wait for a push, and add it to the sums without a step."""
        own = torch.mul(state.x, state.weight, out=state.half), state.weight
        self._add_up(state, peer, 1.0, own, await self._poll(state, own, peer, wait=True))

    async def _catch_up(self, state: AsyncPushState, peer: Peer) -> bool:
        """Add what has arrived without a step; return whether a leader's push was among it."""
        own = torch.mul(state.x, state.weight, out=state.half), state.weight
        arrivals = await self._poll(state, own, peer)
        has_news = not arrivals.keys().isdisjoint(state.leaders)
        self._add_or_follow(state, peer, 1.0, own, arrivals)
        return has_news

    def _add_or_follow(
        self, state: AsyncPushState, peer: Peer, own_weight: float, own: Payload, arrivals: Mapping[int, Arrival]
    ) -> None:
        """Add what has arrived; then take a leader's model, if one has sent any."""
        leaders = self.find_leaders(state, arrivals, peer)
        followed = leaders or [sender for sender in state.leaders if sender in arrivals]
        pushes = self._add_up(state, peer, own_weight, own, arrivals)
        if followed:
            divide_sums_(state.x, {followed[0]: 1.0}, {followed[0]: arrivals[followed[0]].payload}, pushes)
            state.leaders = leaders

    def _record_payloads(
        self, state: AsyncPushState, arrivals: Mapping[int, Arrival], peer: Peer
    ) -> dict[int, Payload]:
        """Return what has arrived, discounted if late, and record for how many steps each sender had sent nothing."""
        payloads = {sender: arrival.payload for sender, arrival in arrivals.items()}
        for sender, arrival in arrivals.items():
            state.record_staleness(peer.round - state.came.get(sender, -1) - 1)
            steps, sender_steps = state.count_steps(sender, arrival, peer)
            if (discount := self.compute_discount(steps / sender_steps)) < 1:
                total, weight = arrival.payload
                payloads[sender] = torch.mul(state.x, weight).to(total).lerp_(total, discount), weight
        state.record_arrivals(arrivals, peer)
        return payloads

    def _add_up(
        self, state: AsyncPushState, peer: Peer, own_weight: float, own: Payload, arrivals: Mapping[int, Arrival]
    ) -> int:
        """Set u and w to the sums of the node's own share and what has arrived, and x to z.

        Returns:
            The largest number of pushes that may have been added up in one arrival.
        """
        pushes = max((max(state.count_steps(*arrival, peer)) for arrival in arrivals.items()), default=0)
        row = peer.rows(peer.round).weights  # with senders that have failed since
        shares = {peer.node: own_weight} | {sender: row[sender] for sender in arrivals}
        stepping = {j: arrival.payload for j, arrival in arrivals.items() if arrival.step != FINAL_PUSH}
        record_distance(peer, {j: row[j] for j in stepping}, {peer.node: own} | stepping)
        payloads = {peer.node: own} | self._record_payloads(state, arrivals, peer)
        state.weight = divide_sums_(state.x, shares, payloads, pushes)
        return pushes
