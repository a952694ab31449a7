"""SparseLoCo over gossip: many local steps, then an outer step of compressed changes with decaying error feedback.

With W the mixing matrix, C a contractive compressor, z_i node i's model at its last outer step, x_i its model after H
further local steps, and h_i, s_i the public copy of z_i and the weighted sum of the copies:

    every round     x_i+ = x_i - eta g_i(x_i)
    every H-th      e_i+ = beta e_i + z_i - x_i;   D_i = C(e_i+);   e_i++ = e_i+ - D_i           e = 0 at first
                    q_i = C(z_i - h_i);   h_i+ = h_i + q_i;   s_i+ = s_i + sum_j w_ij q_j       h = z at first
                    z_i+ = z_i - alpha sum_j w_ij D_j + gamma (s_i+ - h_i+);   x_i = z_i+

`- eta g` represents the step of the local optimizer, which is AdamW in the paper. Each node keeps the optimizer's state
across outer steps. e is error feedback and replaces outer momentum.

The paper averages D over all nodes, so that all have one z: h = z = s, and the third term is 0. On a graph, each node
receives different D_j, and nothing would bring the models together again. The third term does so, with CHOCO's public
copies, at the cost of a second message of the same size. If every node averages with all others in every round, this
message is not sent. Without compression and with gamma = 1 it is z+ = W (z + alpha (x - z)): GASLoC without momentum.

`by_senders` divides each element of sum_j w_ij D_j by the weights of those j that have sent it, as the authors' code
does.

A node that rejoins after a failure starts z from the model that it receives, and e from 0. The copies of a lost edge
are dropped, and start from the initial model if the edge is restored.

Reference: Sarfi, Therien, Lidin and Belilovsky 2025 (arXiv:2508.15706), Algorithm 1; for h and s, `choco`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar, Self

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.public_copy import (
    EdgeCopies,
    PublicCopy,
    build_contractive_compressor,
    check_consensus_step,
)
from decentral.algorithms.mixers.mixer import ConsensusStep
from decentral.algorithms.payload_decoding import COMPRESSED_LIMITS, decode_messages
from decentral.algorithms.updates.outer_step import OUTER_LIMITS
from decentral.compression import Compressor, CompressorSpec, RandomKey, Space, build_compressor
from decentral.config.options import Internal
from decentral.interface.algorithm import Algorithm, State, buffer
from decentral.interface.guarantees import Limits
from decentral.interface.peer import Payload, Peer
from decentral.topology.stochastic_matrices import MatrixKind
from decentral.topology.topology import Topology


@dataclass(slots=True)
class SparseLoCoState(State):
    anchor: Tensor  # (d,) z
    rest: Tensor  # (d,) e
    packed: Tensor  # D_i, the first part of the message
    memory: Tensor | None  # the compressor's, for D
    copies: PublicCopy | EdgeCopies
    is_new: bool = False  # until the first step of a run that survives failures: x may be another node's


@dataclass(frozen=True, kw_only=True)
class SparseLoCo(Algorithm):
    """SparseLoCo (Sarfi et al. 2025) over gossip: many local steps, then compressed changes with error feedback."""

    needs_equal_models: ClassVar[bool] = True  # every anchor has public copies, which start from the same model
    allows_absence: ClassVar[bool] = True
    limits: ClassVar[Limits] = {**COMPRESSED_LIMITS, **OUTER_LIMITS}
    mixing: ClassVar[MatrixKind] = "symmetric"
    follows_resets: ClassVar[bool] = True
    survives: ClassVar[bool] = True

    compression: CompressorSpec
    """Compressor of the changes and of the differences to public copies. It must be contractive. The paper's compressor
    is close to `{name: block-top-k, block: 4096, keep: 64, values: {name: qsgd, bits: 2, norm: inf, unbiased:
    false}}`."""
    every: Annotated[int, Field(ge=1)] = 50
    """H: rounds between outer steps."""
    outer_lr: Annotated[float, Field(gt=0)] = 1.0
    """alpha: learning rate of the outer step."""
    decay: Annotated[float, Field(ge=0, le=1)] = 0.95
    """beta: fraction of the compression error that is kept for the next outer step."""
    consensus_step: ConsensusStep = "auto"
    """gamma: step size toward the neighbors' public copies. `auto` searches for it, as in `choco`."""
    by_senders: bool = False
    """Average each element over the nodes that sent it, instead of over all nodes. Rarely sent elements then count
    more."""
    averages_all: Internal[bool] = False
    """Whether W = J, set by `for_topology`."""

    def for_topology(self, graph: Topology) -> Self:
        is_complete = graph.schedule.period == 1 and len(graph.edges) == graph.nodes * (graph.nodes - 1) // 2
        is_uniform = is_complete and np.allclose(graph.schedule.matrix(0).to_dense(), 1 / graph.nodes, 1e-12, 0)
        return replace(self, averages_all=is_uniform)

    def init(self, x: Tensor, peer: Peer) -> SparseLoCoState:
        anchor = buffer(x).copy_(x)
        compressor = build_contractive_compressor(self.compression, anchor, peer)
        kind = PublicCopy if peer.static else EdgeCopies
        return SparseLoCoState(
            x=x,
            local=self.local.bind(x, peer.layout),
            anchor=anchor,
            rest=buffer(x),
            packed=compressor.allocate_message(x.device),
            memory=compressor.init_memory(RandomKey.of(peer), x.device),
            copies=kind.of(anchor, compressor, peer),
            is_new=peer.survives,
        )

    def forget(self, state: SparseLoCoState, neighbor: int) -> None:
        if isinstance(state.copies, EdgeCopies):
            state.copies.forget(neighbor)

    def decode_payload(self, payload: Payload, x: Tensor, peer: Peer) -> Payload:
        streams = (0, 0) if self._sends_copies(peer) else (0,)
        return decode_messages(self.compression, payload, buffer(x.to("meta")), peer, streams)

    def _sends_copies(self, peer: Peer) -> bool:
        return not (self.averages_all and peer.static)

    async def step(self, state: SparseLoCoState, peer: Peer) -> Tensor:
        if state.is_new:
            state.anchor.copy_(state.x)
            state.is_new = False
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        if (peer.round + 1) % self.every == 0:
            await self._outer_step(state, peer, peer.round // self.every)
        return loss

    async def _outer_step(self, state: SparseLoCoState, peer: Peer, turn: int) -> None:
        z, key = state.anchor, RandomKey.of(peer)
        compressor = build_compressor(self.compression, Space.of(z, peer.layout))
        if self._sends_copies(peer):  # otherwise nothing would bring the nodes' anchors together again
            peer.resets.find_in_period(peer.round, self.every).move_(z, state.x)
        state.rest.mul_(self.decay).add_(torch.sub(z, state.x))
        compressor.encode_residual(state.rest, state.packed, key, state.memory)
        if self._sends_copies(peer):
            received = await self._exchange_with_copies(state, compressor, peer, turn)
        else:
            received = await peer.exchange((state.packed,), turn)
        drifts = {peer.node: state.packed} | {j: payload[0] for j, payload in received.items()}
        self._subtract_drifts_(z, drifts, peer.row(turn).weights, compressor, key)
        state.copies.record_distance(peer, turn)
        if self._sends_copies(peer):
            state.copies.pull_(z, check_consensus_step(self.consensus_step), peer, turn)
        state.x.copy_(z)

    async def _exchange_with_copies(
        self, state: SparseLoCoState, compressor: Compressor, peer: Peer, turn: int
    ) -> Mapping[int, Payload]:
        """Send D_i and q_i, and move the public copies; return the neighbors' messages."""
        copy_payloads = state.copies.encode_messages(state.anchor, compressor, peer, turn)
        # Join each distinct payload once: receivers that share one object share its encoding.
        joined = {id(payload): (state.packed, *payload) for payload in copy_payloads.values()}
        payloads = {j: joined[id(payload)] for j, payload in copy_payloads.items()}
        received = await peer.exchange_each(payloads, turn, like=(state.packed, state.copies.packed))
        state.copies.receive({j: (copy,) for j, (_, copy) in received.items()}, compressor, peer)
        return received

    def _subtract_drifts_(
        self,
        z: Tensor,
        drifts: Mapping[int, Tensor],
        weights: Mapping[int, float],
        compressor: Compressor,
        key: RandomKey,
    ) -> None:
        """Subtract alpha times the weighted mean of the messages D_j from `z: (d,)`."""
        if not self.by_senders:
            compressor.add(z, {j: -self.outer_lr * weight for j, weight in weights.items()}, drifts, key)
            return
        drift, total, senders = buffer(z), buffer(z), buffer(z)
        for j, weight in sorted(weights.items()):
            compressor.decode(drifts[j], drift, key)
            total.add_(drift, alpha=weight)
            senders.add_(drift.ne_(0), alpha=weight)
        z.addcdiv_(total, senders.masked_fill_(senders == 0, 1), value=-self.outer_lr)
