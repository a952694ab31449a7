"""Gossip over public copies of the models, which are updated by compressed differences, as in `choco`.

    q_i = C(x_i - h_i);    h_i <- h_i + q_i;    x_i <- x_i + gamma sum_j w_ij (h_j - h_i)

The compression error stays in x - h and is sent later, which is error feedback.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch
from torch import Tensor

from decentral.algorithms.compressed.public_copy import (
    EdgeCopies,
    PublicCopy,
    build_contractive_compressor,
    check_consensus_step,
)
from decentral.algorithms.mixers.mixer import ConsensusStep, Mixer
from decentral.algorithms.mixers.rounded import COMPRESSED_GUARANTEES
from decentral.algorithms.payload_decoding import COMPRESSED_LIMITS, decode_messages
from decentral.compression import CompressorSpec, Space, build_compressor
from decentral.config.options import Internal
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer, Ticket
from decentral.topology.stochastic_matrices import MatrixKind


@dataclass(slots=True)
class CopiesState:
    copies: PublicCopy | EdgeCopies


@dataclass(frozen=True, kw_only=True)
class PublicCopies(Mixer):
    """Public copies of the models, updated by compressed differences, as in choco; for any contractive compressor."""

    guarantees: ClassVar[Guarantee] = COMPRESSED_GUARANTEES | Guarantee.ROUNDING | Guarantee.ERROR_FEEDBACK
    published: ClassVar[tuple[str, ...]] = ("mixer", "compression")
    limits: ClassVar[Limits] = COMPRESSED_LIMITS
    mixing: ClassVar[MatrixKind] = "symmetric"

    compression: Internal[CompressorSpec] = "none"
    consensus_step: Internal[ConsensusStep] = "auto"
    first_copies: Literal["model", "zero"] = "model"
    """Initial public copies: the model from which all nodes start, or zeros."""

    @property
    def needs_common_init(self) -> bool:  # type: ignore[override]
        return self.first_copies == "model"

    def init(self, x: Tensor, peer: Peer) -> CopiesState:
        compressor = build_contractive_compressor(self.compression, x, peer)
        kind = PublicCopy if peer.static else EdgeCopies
        return CopiesState(kind.of(x if self.needs_common_init else torch.zeros_like(x), compressor, peer))

    async def start(self, state: CopiesState, x: Tensor, peer: Peer, turn: int) -> Ticket:
        return await peer.post_each(self._encode(state, x, peer, turn), turn, like=(state.copies.packed,))

    async def apply_(self, state: CopiesState, x: Tensor, pending: Ticket, peer: Peer, turn: int) -> None:
        self._pull_(state, x, await peer.collect(pending), peer, turn)

    async def mix_(self, state: CopiesState, x: Tensor, peer: Peer, turn: int) -> None:
        messages = self._encode(state, x, peer, turn)
        self._pull_(state, x, await peer.exchange_each(messages, turn, like=(state.copies.packed,)), peer, turn)

    def _encode(self, state: CopiesState, x: Tensor, peer: Peer, turn: int) -> Mapping[int, Payload]:
        return state.copies.encode_messages(x, build_compressor(self.compression, Space.of(x, peer.layout)), peer, turn)

    def _pull_(self, state: CopiesState, x: Tensor, received: Mapping[int, Payload], peer: Peer, turn: int) -> None:
        state.copies.receive(received, build_compressor(self.compression, Space.of(x, peer.layout)), peer)
        state.copies.record_distance(peer, turn)
        state.copies.pull_(x, check_consensus_step(self.consensus_step), peer, turn)

    def forget(self, state: CopiesState, neighbor: int) -> None:
        if isinstance(state.copies, EdgeCopies):
            state.copies.forget(neighbor)

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        return decode_messages(self.compression, payload, x, peer)
