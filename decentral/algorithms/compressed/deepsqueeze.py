"""DeepSqueeze: compressed models are sent, and the compression error is kept and sent later.

With W the mixing matrix, eta the learning rate, g_i(.) node i's gradient, C a compressor, gamma the consensus step:

    h_i  = x_i - eta g_i(x_i);    v_i = h_i + e_i;    c_i = C(v_i)
    e_i+ = v_i - c_i                                                  e = 0 before the first round
    x_i+ = h_i + gamma sum_j (w_ij - [i = j]) c_j

`- eta g` represents the step of the local optimizer. e is in units of parameters. Nodes keep no state about neighbors,
so W may change.

Note: Whole models are compressed, not changes. So the error does not vanish, and `consensus_step` must be small.

Reference: Tang et al. 2019 (arXiv:1907.07346), Algorithm 1.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.public_copy import build_contractive_compressor
from decentral.algorithms.gossip.gossip import Gossip
from decentral.algorithms.mixers.mixer import Mixer
from decentral.algorithms.mixers.rounded import Rounded
from decentral.compression import CompressorSpec, RandomKey, Space
from decentral.interface.guarantees import Guarantee
from decentral.interface.peer import Payload, Peer, first_tensors


@dataclass(slots=True)
class SqueezeState:
    error: Tensor  # (d,) e
    packed: Tensor  # c, the message
    memory: Tensor | None  # the compressor's


@dataclass(frozen=True, kw_only=True)
class Squeezed(Rounded):
    guarantees: ClassVar[Guarantee] = Rounded.guarantees | Guarantee.ERROR_FEEDBACK
    has_memory: ClassVar[bool] = True

    consensus_step: float

    def init(self, x: Tensor, peer: Peer) -> Any:
        compressor = build_contractive_compressor(self.compression, x, peer)
        memory = compressor.init_memory(RandomKey(peer.seed, 0, peer.node), x.device)
        return SqueezeState(torch.zeros_like(x), compressor.allocate_message(x.device), memory)

    def encode(self, state: Any, x: Tensor, peer: Peer) -> Payload:
        compressor = self.build_compressor(Space.of(x, peer.layout))
        compressor.encode_residual(state.error.add_(x), state.packed, RandomKey.of(peer), state.memory)
        return (state.packed,)

    def add_(self, state: Any, x: Tensor, received: Mapping[int, Payload], peer: Peer, turn: int) -> None:
        self.add_differences_(x, first_tensors(peer.node, state.packed, received), self.consensus_step, peer, turn)


@dataclass(frozen=True, kw_only=True)
class DeepSqueeze(Gossip):
    """DeepSqueeze (Tang et al. 2019): compressed models with error feedback."""

    mixer_class: ClassVar[type[Mixer]] = Squeezed

    compression: CompressorSpec
    """Compressor of the model plus the error of earlier messages. It must be contractive."""
    consensus_step: Annotated[float, Field(gt=0, le=1)]
    """gamma: step size toward the neighbors' messages. Stronger compression needs a smaller value."""
