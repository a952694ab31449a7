"""Gossip of models that are rounded to 16 bits.

With C the rounding of each element:

    x_i <- x_i + sum_j w_ij (C(x_j) - C(x_i))

The rounding error stays with the sender, which preserves the mean of all models.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.mixers.mixer import MessageMixer
from decentral.algorithms.payload_decoding import COMPRESSED_LIMITS, decode_messages
from decentral.compression import (
    Compressor,
    CompressorSpec,
    RandomKey,
    Space,
    build_compressor,
    to_section,
    warm_up,
)
from decentral.config.options import Internal
from decentral.interface.distance_meter import sum_neighbor_weights
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Payload, Peer, first_tensors

COMPRESSED_GUARANTEES = Guarantee.ROUNDS | Guarantee.KEPT_MEAN | Guarantee.SURVIVAL | Guarantee.ABSENCE


@dataclass(slots=True)
class RoundedState:
    message: Tensor  # C(x_i)


@dataclass(frozen=True, kw_only=True)
class Rounded(MessageMixer):
    """Models that are rounded to 16 bits, without error feedback."""

    guarantees: ClassVar[Guarantee] = COMPRESSED_GUARANTEES | Guarantee.ROUNDING
    published: ClassVar[tuple[str, ...]] = ("mixer", "compression")
    limits: ClassVar[Limits] = COMPRESSED_LIMITS
    has_memory: ClassVar[bool] = False

    compression: Internal[CompressorSpec] = "none"

    def build_compressor(self, space: Space) -> Compressor:
        """Build C."""
        return build_compressor(self.compression, space)

    def init(self, x: Tensor, peer: Peer) -> RoundedState:
        compressor = self.build_compressor(Space.of(x, peer.layout))
        if not x.is_meta:
            warm_up(to_section(self.compression), x.dtype, device=x.device)
        return RoundedState(compressor.allocate_message(x.device))

    def encode(self, state: RoundedState, x: Tensor, peer: Peer) -> Payload:
        self.build_compressor(Space.of(x, peer.layout)).encode(x, state.message, RandomKey.of(peer))
        return (state.message,)

    def add_(self, state: RoundedState, x: Tensor, received: Mapping[int, Payload], peer: Peer, turn: int) -> None:
        self.add_differences_(x, first_tensors(peer.node, state.message, received), 1.0, peer, turn)

    def add_differences_(self, x: Tensor, messages: Mapping[int, Tensor], factor: float, peer: Peer, turn: int) -> None:
        """Add `factor sum_j w_ij (C(x_j) - C(x_i))` to x, given the message of each node."""
        row = peer.row(turn)
        weights = {node: factor * weight for node, weight in row.weights.items()}
        with peer.meter.follow(x, factor * sum_neighbor_weights(row)):
            self.build_compressor(Space.of(x, peer.layout)).add_differences(x, weights, messages, RandomKey.of(peer))

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        return decode_messages(self.build_compressor(Space.of(x, peer.layout)), payload, x, peer)
