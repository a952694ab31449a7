"""DeepSqueeze: compressed models are sent, and what the compression leaves out is kept and sent later.

With W the mixing matrix, eta the learning rate, g_i(.) node i's gradient, C a compressor, gamma the consensus step:

    h_i  = x_i - eta g_i(x_i);    v_i = h_i + e_i;    c_i = C(v_i)
    e_i+ = v_i - c_i                                                  e = 0 before the first round
    x_i+ = h_i + gamma sum_j (w_ij - [i = j]) c_j

`- eta g` stands for the step of the local optimizer. e is in units of parameters. Nodes keep nothing about neighbors,
so W may change. But whole models are compressed, not changes: the error does not vanish, and gamma must be small.

Reference: Tang et al. 2019 (arXiv:1907.07346), Algorithm 1.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.payload_decoding import decode_messages
from decentral.algorithms.compressed.public_copy import build_contractive_compressor
from decentral.compression import CompressorSpec, RandomKey, Space, build_compressor
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.distance_meter import sum_neighbor_weights
from decentral.interface.peer import Payload, Peer


@dataclass(slots=True)
class DeepSqueezeState(State):
    error: Tensor  # (d,) e
    packed: Tensor  # c, the message
    memory: Tensor | None  # the compressor's


@dataclass(frozen=True, kw_only=True)
class DeepSqueeze(Algorithm):
    """DeepSqueeze (Tang et al. 2019): compressed models with error feedback."""

    survives: ClassVar[bool] = True

    compression: CompressorSpec
    """Compressor of the model plus what earlier messages left out; any contractive one."""
    consensus_step: Annotated[float, Field(gt=0, le=1)]
    """gamma: how far a model moves to its neighbors' messages; the less is sent, the smaller it must be."""

    def init(self, x: Tensor, peer: Peer) -> DeepSqueezeState:
        compressor = build_contractive_compressor(self.compression, x, peer)
        return DeepSqueezeState(
            x=x,
            local=self.local.bind(x, peer.layout),
            error=torch.zeros_like(x),
            packed=compressor.allocate_message(x.device),
            memory=compressor.init_memory(RandomKey(peer.seed, 0, peer.node)),
        )

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        return decode_messages(self.compression, payload, x, peer)

    async def step(self, state: DeepSqueezeState, peer: Peer) -> Tensor:
        compressor = build_compressor(self.compression, Space.of(state.x, peer.layout))
        key = RandomKey(peer.seed, peer.round, peer.node)
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        compressor.encode_residual(state.error.add_(state.x), state.packed, key, state.memory)
        received = await peer.exchange((state.packed,))
        weights = {j: self.consensus_step * weight for j, weight in peer.row().weights.items()}
        packed = {peer.node: state.packed} | {sender: payload[0] for sender, payload in received.items()}
        with peer.meter.follow(state.x, self.consensus_step * sum_neighbor_weights(peer.row())):
            compressor.add_differences(state.x, weights, packed, key)
        return loss
