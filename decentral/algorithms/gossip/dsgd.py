"""Decentralized (gossip) SGD in its three orders, with local steps.

With W the mixing matrix, eta the learning rate and g_i(.) node i's minibatch gradient:

    adapt-then-combine        x_i+ = sum_j w_ij (x_j - eta g_j(x_j))
    combine-then-adapt        z_i = sum_j w_ij x_j;   x_i+ = z_i - eta g_i(z_i)
    adapt-while-communicate   x_i+ = sum_j w_ij x_j - eta g_i(x_i)

The first is ATC diffusion, the second CTA, the third D-PSGD. `- eta g` stands for the step of the local optimizer:
torch.optim.SGD with momentum gives DSGDm, with nesterov DSGDm-N, and torch.optim.Adam or AdamW decentralized Adam, each
node with its own buffers. With `every = tau` only the rounds k with (k + 1) mod tau = 0 mix; the others have W = I
(cooperative SGD). With a compressor C, which rounds each number, mixing is x_i + sum_j w_ij (C(x_j) - C(x_i)).

References: Lian et al. 2017 (arXiv:1705.09056), Algorithm 1, for adapt-while-communicate; Cattivelli and Sayed 2010
(IEEE TSP 58(3)) for the other two; Wang and Joshi 2018 (arXiv:1808.07576), section 3, for local steps.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.payload_decoding import decode_messages
from decentral.compression import Compressor, CompressorSpec, RandomKey, Space, build_compressor, to_section, warm_up
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.distance_meter import sum_neighbor_weights
from decentral.interface.peer import Payload, Peer

ROUNDING_COMPRESSORS = ("none", "bf16", "fp16")
"""Compressors that only round, so that models can be sent without error feedback."""

Order = Literal["adapt-then-combine", "combine-then-adapt", "adapt-while-communicate"]


@dataclass(slots=True)
class DSGDState(State):
    drift: Tensor | None  # (d,) scratch of adapt-while-communicate: the change by mixing, until the local step is taken
    message: Tensor | None  # the compressed model; None without compression


@dataclass(frozen=True, kw_only=True)
class DSGD(Algorithm):
    """Decentralized (gossip) SGD, Lian et al. 2017, in one of its three orders."""

    survives: ClassVar[bool] = True

    order: Order = "adapt-then-combine"
    """Order of the local step and the mixing; adapt-while-communicate sends while the gradient is computed."""
    every: Annotated[int, Field(ge=1)] = 1
    """tau: mix in every tau-th round only, and take local steps in between (PA-SGD)."""
    compression: CompressorSpec = "none"
    """Compression of the models sent: none, or values rounded to 16 bits (bf16, fp16), which halves the bytes."""

    @property
    def allows_extra_gossip(self) -> bool:
        return bool(to_section(self.compression).name == "none")

    @property
    def allows_robust_aggregation(self) -> bool:
        return bool(to_section(self.compression).name == "none")

    @property
    def _mixing_factor(self) -> float:
        """Factor on the differences of compressed models."""
        return 1.0

    def __post_init__(self) -> None:
        section = to_section(self.compression)
        if section.name not in ROUNDING_COMPRESSORS:
            raise ConfigError(
                f"found {section.name}; dsgd has no error feedback, so what {section.name} leaves out of a model would "
                f"be lost; use one of {', '.join(ROUNDING_COMPRESSORS)}, or CHOCO-SGD, the method for such compressors",
                section.path or None,
            )

    def _compressor(self, x: Tensor, peer: Peer) -> Compressor:
        return build_compressor(self.compression, Space.of(x, peer.layout))

    def init(self, x: Tensor, peer: Peer) -> DSGDState:
        section = to_section(self.compression)
        is_plain = section.name == "none"
        if not is_plain and not x.is_meta:
            warm_up(section, x.dtype, device=x.device)
        overlaps = self.order == "adapt-while-communicate" and is_plain
        return DSGDState(
            x=x,
            local=self.local.bind(x, peer.layout),
            drift=torch.empty_like(x) if overlaps else None,
            message=None if is_plain else self._compressor(x, peer).allocate_message(x.device),
        )

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        if to_section(self.compression).name == "none":
            return payload
        return decode_messages(self.compression, payload, x, peer)

    async def step(self, state: DSGDState, peer: Peer) -> Tensor:
        if (peer.round + 1) % self.every:
            return await self._local_step(state, peer)
        # Count mixings, not rounds: if tau shared a factor with the schedule's period, some turns would never come.
        turn = peer.round // self.every
        if self.order == "adapt-then-combine":
            loss = await self._local_step(state, peer)
            await self._mix(state, peer, turn)
            return loss
        if self.order == "combine-then-adapt":
            await self._mix(state, peer, turn)
            return await self._local_step(state, peer)
        return await self._adapt_while_communicating(state, peer, turn)

    async def _local_step(self, state: DSGDState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        return loss

    async def _mix(self, state: DSGDState, peer: Peer, turn: int) -> None:
        if state.message is None:
            await peer.mix_(state.x, turn)
            return
        self._encode(state, peer)
        self._add_differences(state, peer, await peer.exchange((state.message,), turn), turn)

    def _encode(self, state: DSGDState, peer: Peer) -> None:
        assert state.message is not None
        self._compressor(state.x, peer).encode(state.x, state.message, RandomKey(peer.seed, peer.round, peer.node))

    def _add_differences(self, state: DSGDState, peer: Peer, received: Mapping[int, Payload], turn: int) -> None:
        """Add sum_j w_ij (C(x_j) - C(x_i)) to x_i. Rounding errors stay at their node, which keeps the mean of all."""
        assert state.message is not None
        weights = {node: self._mixing_factor * weight for node, weight in peer.row(turn).weights.items()}
        messages = {peer.node: state.message} | {sender: payload[0] for sender, payload in received.items()}
        key = RandomKey(peer.seed, peer.round, peer.node)
        with peer.meter.follow(state.x, self._mixing_factor * sum_neighbor_weights(peer.row(turn))):
            self._compressor(state.x, peer).add_differences(state.x, weights, messages, key)

    async def _adapt_while_communicating(self, state: DSGDState, peer: Peer, turn: int) -> Tensor:
        if state.message is not None:
            self._encode(state, peer)
            ticket = await peer.post((state.message,), turn)
            loss = await self._local_step(state, peer)
            self._add_differences(state, peer, await peer.collect(ticket), turn)
            return loss
        assert state.drift is not None
        ticket = await peer.post((state.x,), turn)
        loss, gradient = await peer.gradient(state.x)
        peer.drift(state.x, await peer.collect(ticket), turn, out=state.drift)
        # Take the step before adding the drift: weight decay must use x_i, the point of the gradient.
        state.local.step(gradient)
        state.x.add_(state.drift)
        return loss
