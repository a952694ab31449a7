"""Stochastic gradient push (SGP) and overlap SGP: SGD on directed graphs, whose mixing matrices only preserve sums.

With A the mixing matrix of round k, whose columns sum to 1, eta the learning rate, g_i(.) node i's minibatch gradient,
u the push-sum numerator, w the push-sum weight (initially 1) and z = u / w the model:

    y_i    = u_i - eta g_i(z_i)
    u_i+   = a_ii y_i + sum_{j != i} a_ij y_j;    w_i+ = a_ii w_i + sum_{j != i} a_ij w_j;    z_i+ = u_i+ / w_i+

If rows do not sum to 1, u deviates from the mean by a factor, and w by the same factor. If rows sum to 1, w stays 1 and
this is D-SGD, adapt-then-combine. `- eta g` represents the step of the local optimizer, taken at z, with its momentum,
and with weight decay of z. The sum of u over all nodes changes by the sum of their steps alone.

`state.x` is z, the model that gradients, evaluations, checkpoints and users see; u = w z is computed in the step.

The order adapt-while-communicate follows the authors' code with overlap: a node sends u and w before its gradient, and
adds its step to what it then receives, so every message is of the same round:

    u_i+ = a_ii u_i + sum_{j != i} a_ij u_j - eta g_i(z_i);    w_i+ and z_i+ as above

The paper's Algorithm 2 (`delay`) is a different recursion. With delay = tau, a node uses its neighbors' a_ij, y_j and
w_j of round k - tau in round k, but its own a_ii y_i of round k. The sender keeps the message and posts it before the
gradient of the round in which it is due. So the exchange overlaps with the gradient computation for every tau >= 1. A
larger tau adds no overlap, and only shows the cost of staleness. No message is in flight between rounds: the sum of u
over nodes and kept messages is the invariant, and a checkpoint contains both. The paper's tau bounds a varying delay;
here each message is exactly tau rounds late, so runs are reproducible bit for bit.

w is float64 whatever the dtype of x: its relative error affects all elements of z at once, it may fall far below 1 at
nodes that receive little, and it adds only 8 bytes to a message.

With fault tolerance (`survive`), a node keeps the mass that it would have sent to an evicted receiver. With a delay, it
takes that mass back when the message is due. After skipped rounds it takes back all messages that it has kept, and
sends zeros in their place. So the sums of u and w lose only what a failed node holds, and a node that rejoins adds its
model with w = 1.

Note: With `survive`, the remaining graph must be strongly connected. At a node that sends but receives nothing, the
push-sum weight tends to 0 and the model diverges.

Reference: Assran, Loizou, Ballas and Rabbat 2019 (arXiv:1811.10792), Algorithms 1 (SGP) and 2 (overlap SGP).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.directed.push_sum import divide_sums_, record_distance, weigh_step_
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer
from decentral.primitives.placement import find_widest_dtype
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.sum_conditions import check_push_sum
from decentral.topology.topology import Topology

_TAKEN_BACK = -1
"""Stands among the senders of a sum for the node's own earlier message."""


@dataclass(slots=True)
class PushState(State):
    weight: Tensor  # () w, float64
    told: list[Payload]
    """(d,) y and () w of this round and the last tau; those of round k at index k mod (tau + 1). With
    adapt-while-communicate, u and w, and a scratch vector with w."""
    next_round: int = 0  # with a delay, the round after the last step


@dataclass(frozen=True, kw_only=True)
class StochasticGradientPush(Algorithm):
    """SGP (Assran et al. 2019): D-SGD by push-sum, for directed graphs whose nodes may send more than they receive."""

    limits: ClassVar[Limits] = {
        **dict.fromkeys(
            (Guarantee.EXTRA_GOSSIP, Guarantee.WHOLE_MODELS),
            "divides two sums, which must be mixed with the same weights",
        ),
        Guarantee.ABSENCE: "has delayed messages, which would be due at absent nodes; omit delay",
    }
    mixing: ClassVar[MatrixKind] = "column-stochastic"
    survives: ClassVar[bool] = True

    order: Literal["adapt-then-combine", "adapt-while-communicate"] = "adapt-then-combine"
    """Order of the local step and the mixing, as in `dsgd`. The authors' code with overlap is
    `adapt-while-communicate`."""
    delay: Annotated[int, Field(ge=0, le=64)] = 0
    """tau: delay of the neighbors' messages, in rounds (overlap SGP). 1 overlaps them with the gradient computation;
    more only takes memory."""

    def __post_init__(self) -> None:
        if self.delay and self.order == "adapt-while-communicate":
            raise ConfigError(
                f"found both order: adapt-while-communicate and delay {self.delay}; either one overlaps the messages "
                "with the gradient computation; omit one of them"
            )

    @property
    def allows_absence(self) -> bool:  # type: ignore[override]
        return not self.delay

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        check_push_sum(graph, self.delay)
        return graph, ""

    def init(self, x: Tensor, peer: Peer) -> PushState:
        one = x.new_ones((), dtype=find_widest_dtype(x.device))
        buffers = 2 if self.order == "adapt-while-communicate" else self.delay + 1
        payloads: list[Payload] = [(torch.zeros_like(x), one.clone()) for _ in range(buffers)]
        return PushState(x=x, local=self.local.bind(x, peer.layout), weight=one, told=payloads)

    async def step(self, state: PushState, peer: Peer) -> Tensor:
        if self.delay:
            return await self._step_overlapped(state, peer)
        if self.order == "adapt-while-communicate":
            return await self._adapt_while_communicating(state, peer)
        loss = await self._half_step(state, peer)
        own = state.told[0]
        payloads = {peer.node: own, **await peer.exchange(own)}
        record_distance(peer, peer.row().weights, payloads)
        _add_up(state, peer.row().weights, payloads)
        return loss

    async def _adapt_while_communicating(self, state: PushState, peer: Peer) -> Tensor:
        (sent, _), (before, _) = state.told
        weight = state.weight
        own = torch.mul(state.x, weight, out=sent), weight
        ticket = await peer.post(own)
        before.copy_(state.x)  # before the gradient, so that what a loop writes meanwhile is kept with the step
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        payloads = {peer.node: own, **await peer.collect(ticket)}
        record_distance(peer, peer.row().weights, payloads)
        local_step = state.x.sub_(before)
        state.weight = divide_sums_(before, peer.row().weights, payloads)
        local_step.div_(state.weight).add_(before)
        return loss

    async def _half_step(self, state: PushState, peer: Peer) -> Tensor:
        index = peer.round % len(state.told)
        half, _ = state.told[index]
        loss, gradient = await peer.gradient(state.x)
        half.copy_(state.x)
        state.local.step(gradient)
        state.told[index] = weigh_step_(half, state.x, state.weight), state.weight
        return loss

    async def _step_overlapped(self, state: PushState, peer: Peer) -> Tensor:
        if peer.survives and peer.round != state.next_round:
            self._take_back_messages(state, peer)
        state.next_round = peer.round + 1
        due = peer.round - self.delay
        ticket = await peer.post(state.told[due % len(state.told)], due) if due >= 0 else None
        loss = await self._half_step(state, peer)
        received = await peer.collect(ticket) if ticket is not None else {}
        late = {j: weight for j, weight in peer.row(due).weights.items() if j in received} if received else {}
        own = state.told[peer.round % len(state.told)]
        payloads = {peer.node: own} | {j: received[j] for j in late}
        record_distance(peer, late, payloads)
        if due >= 0 and peer.lost:
            late[_TAKEN_BACK] = peer.row(due).weights[peer.node] - peer.rows(due).weights[peer.node]
            payloads[_TAKEN_BACK] = state.told[due % len(state.told)]
        # a_ii of the whole graph: which receivers are lost is only known when this round's message is due.
        _add_up(state, {peer.node: peer.rows(peer.round).weights[peer.node], **late}, payloads)
        return loss

    def _take_back_messages(self, state: PushState, peer: Peer) -> None:
        """Add the messages that the node has kept to its own u and w, and leave zeros to be sent."""
        weights: dict[int, float] = {_TAKEN_BACK: 1.0}
        payloads: dict[int, Payload] = {_TAKEN_BACK: (state.x * state.weight, state.weight)}
        for round in range(max(0, state.next_round - self.delay), state.next_round):
            weights[round] = 1 - peer.rows(round).weights[peer.node]
            payloads[round] = state.told[round % len(state.told)]
        _add_up(state, weights, payloads)
        state.told = [(half.zero_(), torch.zeros_like(weight)) for half, weight in state.told]


def _add_up(state: PushState, weights: Mapping[int, float], payloads: Mapping[int, Payload]) -> None:
    """Set u and w to the weighted sums of y and w from the node and its neighbors, and x to z = u / w."""
    state.weight = divide_sums_(state.x, weights, payloads)
