"""ECD-PSGD: nodes send compressed extrapolations of their models, which neighbors average into an estimate.

With W the mixing matrix, eta the learning rate, g_i(.) node i's minibatch gradient, C a compressor and t = 1, 2, ...:

    x_i+  = sum_j w_ij xt_j - eta g_i(x_i)
    z_i   = (1 - t/2) x_i + t/2 x_i+
    xt_i+ = (1 - 2/t) xt_i + 2/t C(z_i)

Without compression, xt = x. The weights 2/t average the errors of an unbiased C. But each error is proportional to z,
which is as large as the model, however little the model changes. So errors do not tend to 0, and those of a biased C
are not averaged at all. `- eta g` represents the step of the local optimizer. All nodes must start from the same model,
xt = x.

With fault tolerance (`survive`), a node stores each xt_j separately, one vector per neighbor, and each edge counts its
own t. The estimate of a lost edge is dropped. A restored edge starts at t = 2, where xt+ = C(x+) whatever xt was. A
rejoining node's estimate of itself restarts in the same way. In that round, the node's own model replaces xt.

Note: This is a baseline. Its errors are small with 8 bits, and as large as the model with 2 bits.

Reference: Tang, Gan, Zhang, Zhang and Liu 2018 (arXiv:1803.06443), Algorithm 2.
"""

from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from decentral.algorithms.compressed.compressed_method import CompressedMethod
from decentral.algorithms.compressed.public_copy import build_compiled_compressor
from decentral.compression import Compressor, CompressorSpec, RandomKey, Space, build_compressor
from decentral.interface.algorithm import State
from decentral.interface.distance_meter import sum_neighbor_weights
from decentral.interface.peer import Peer, weighted_sum


@dataclass(slots=True)
class EdgeEstimate:
    """What a node keeps for one neighbor j, or for itself, in a run that survives failures."""

    model: Tensor  # (d,) xt_j
    packed: Tensor  # C(z), the message to j
    memory: Tensor | None  # the compressor's
    t: int  # of the next message, the same at both ends


@dataclass(slots=True)
class ECDState(State):
    estimate: Tensor  # (d,) sum_j w_ij xt_j
    packed: Tensor  # C(z), the message
    memory: Tensor | None  # the compressor's
    ahead: Tensor  # (d,) z within a round; then x as the round has left it, to which the estimates belong
    edges: dict[int, EdgeEstimate] = field(default_factory=dict)  # empty unless the run survives failures
    has_last_model: bool = False  # whether `ahead` has that x; what a loop writes since is sent with the next step


@dataclass(frozen=True, kw_only=True)
class ECD(CompressedMethod):
    """ECD-PSGD (Tang et al. 2018): averaged compressed extrapolations, whose error does not tend to 0; a baseline."""

    needs_equal_models: ClassVar[bool] = True
    published_as: ClassVar[str] = "ECD-PSGD"

    compression: CompressorSpec
    """Compressor of an extrapolation of the model."""

    def init(self, x: Tensor, peer: Peer) -> ECDState:
        compressor = build_compiled_compressor(self.compression, x, peer)
        return ECDState(
            x=x,
            local=self.local.bind(x, peer.layout),
            estimate=x.clone(),
            packed=compressor.allocate_message(x.device),
            memory=compressor.init_memory(RandomKey(peer.seed, 0, peer.node), x.device),
            ahead=torch.zeros_like(x),
        )

    def forget(self, state: ECDState, neighbor: int) -> None:
        state.edges.pop(neighbor, None)

    async def step(self, state: ECDState, peer: Peer) -> Tensor:
        compressor = build_compressor(self.compression, Space.of(state.x, peer.layout))
        take_step = self._step_by_edge if peer.survives else self._step_with_sum
        loss = await take_step(state, compressor, peer)
        state.ahead.copy_(state.x)
        state.has_last_model = True
        return loss

    async def _step_with_sum(self, state: ECDState, compressor: Compressor, peer: Peer) -> Tensor:
        x, ahead, t, key = state.x, state.ahead, peer.round + 1, RandomKey.of(peer)
        loss, gradient = await peer.gradient(x)
        if not state.has_last_model:
            ahead.copy_(x)
        state.local.step(gradient)
        x.sub_(ahead).add_(state.estimate)
        ahead.lerp_(x, t / 2)
        compressor.encode(ahead, state.packed, key, state.memory)
        received = await peer.exchange((state.packed,))
        weights = {j: 2 / t * weight for j, weight in peer.row().weights.items()}
        packed = {peer.node: state.packed} | {sender: payload[0] for sender, payload in received.items()}
        compressor.add(state.estimate.mul_(1 - 2 / t), weights, packed, key)
        peer.meter.record([(1, state.estimate), (-1, x)], sum_neighbor_weights(peer.row()))
        return loss

    async def _step_by_edge(self, state: ECDState, compressor: Compressor, peer: Peer) -> Tensor:
        x, edges, key = state.x, state.edges, RandomKey.of(peer)
        loss, gradient = await peer.gradient(x)
        row, before = peer.row(), (state.ahead if state.has_last_model else x).clone()
        for j in sorted(row.weights.keys() - edges.keys()):
            edges[j] = EdgeEstimate(
                before.clone(), state.packed.clone(), compressor.init_memory(key, x.device), 2 if peer.round else 1
            )
        weighted_sum(row.weights, {j: edge.model for j, edge in edges.items()}, out=state.estimate)
        state.local.step(gradient)
        x.sub_(before).add_(state.estimate)
        for edge in edges.values():
            compressor.encode(torch.lerp(before, x, edge.t / 2, out=state.ahead), edge.packed, key, edge.memory)
        received = await peer.exchange_each({j: (edges[j].packed,) for j in row.to})
        for j, (packed,) in {peer.node: (edges[peer.node].packed,), **received}.items():
            edge = edges[j]
            compressor.add(edge.model.mul_(1 - 2 / edge.t), {j: 2 / edge.t}, {j: packed}, key)
            edge.t += 1
        share = sum(row.weights[j] for j in received)
        peer.meter.record([(-share, x), *((row.weights[j], edges[j].model) for j in received)], share)
        return loss
