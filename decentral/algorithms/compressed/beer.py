"""BEER: gradient tracking over public copies of models and tracked gradients, updated by compressed differences.

With W the mixing matrix, eta the learning rate, G'_k the minibatch gradients of round k at X^k, C a contractive
compressor and gamma the consensus step, stacked by nodes:

    X^(k+1) = X^k + gamma (W - I) H^k - eta V^k;    V^(k+1) = V^k + gamma (W - I) G^k + G'_(k+1) - G'_k
    H^(k+1) = H^k + C(X^(k+1) - H^k);               G^(k+1) = G^k + C(V^(k+1) - G^k)

`- eta V` represents the step of the local optimizer, so V is in units of gradients and a change of eta leaves it valid.
The mean of V is the mean gradient in every round.

The initial values are V^0 = G'_0, H^0 = X^0, which all nodes have, and G^0 = C(V^0), as in all later rounds. The
authors' code has H^0 = G^0 = 0, so its first rounds differ. With our initial values, no compression and gamma = 1, BEER
is gradient tracking in the order adapt-while-communicate. The message of round k holds the changes of H and G due to
X^k and V^(k-1). It is known before the gradient of round k, so the exchange overlaps with the gradient computation.

With fault tolerance (`survive`), each edge has its own H and G. If an edge is lost, its H and G are dropped, and each
end subtracts what the edge has added to V. So the mean of V stays the mean gradient of the remaining nodes. If the edge
is restored, H and G start from X^0 and 0 again. This takes the memory of five vectors per neighbor.

Reference: Zhao, Li, Li, Richtarik and Chi 2022 (arXiv:2201.13320), Algorithm 1.
"""

from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor

from decentral.algorithms.compressed.compressed_method import CompressedMethod
from decentral.algorithms.compressed.public_copy import (
    EdgeCopies,
    PublicCopy,
    build_contractive_compressor,
    check_consensus_step,
)
from decentral.algorithms.compressed.public_laplacian import EdgeLaplacian, PublicLaplacian
from decentral.algorithms.mixers.mixer import ConsensusStep
from decentral.algorithms.tracking.laplacian_update import correction_buffer
from decentral.compression import Compressor, CompressorSpec, Space, build_compressor
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer, Ticket
from decentral.primitives.placement import find_widest_dtype
from decentral.topology.stochastic_matrices import MatrixKind


@dataclass(slots=True)
class BEERState(State):
    models: PublicCopy | EdgeCopies  # H
    directions: PublicLaplacian | EdgeLaplacian  # G
    correction: Tensor  # (d,) V - G', whose sum over all nodes is 0
    tracked: Tensor  # (d,) V; between rounds that of the last round


@dataclass(frozen=True, kw_only=True)
class BEER(CompressedMethod):
    """BEER (Zhao et al. 2022): gradient tracking over compressed differences, of models and of tracked gradients."""

    mixing: ClassVar[MatrixKind] = "symmetric"
    streams: ClassVar[tuple[int, ...]] = (0, 1)

    compression: CompressorSpec
    """Compressor of each of the two differences sent in a round. It must be contractive."""
    consensus_step: ConsensusStep = "auto"
    """gamma: step size toward the neighbors' public copies. Stronger compression needs a smaller value. `auto` searches
    for it, as in `choco`."""

    def init(self, x: Tensor, peer: Peer) -> BEERState:
        return BEERState(**self._build_state_fields(x, peer))

    def _build_state_fields(self, x: Tensor, peer: Peer) -> dict[str, Any]:
        """Return the fields of the initial State."""
        compressor, tracked = (
            build_contractive_compressor(self.compression, x, peer, find_widest_dtype(x.device)),
            buffer(x),
        )
        return {
            "x": x,
            "local": self.local.bind(x, peer.layout),
            "models": (EdgeCopies if peer.survives else PublicCopy).of(x, compressor, peer),
            "directions": (EdgeLaplacian if peer.survives else PublicLaplacian).of(tracked, compressor, peer, index=1),
            "correction": correction_buffer(x),
            "tracked": tracked,
        }

    def forget(self, state: BEERState, neighbor: int) -> None:
        if isinstance(state.models, EdgeCopies) and isinstance(state.directions, EdgeLaplacian):
            state.models.forget(neighbor)
            state.directions.forget(state.correction, neighbor)

    async def step(self, state: BEERState, peer: Peer) -> Tensor:
        compressor = build_compressor(self.compression, Space.of(state.x, peer.layout))
        gamma = check_consensus_step(self.consensus_step)
        ticket = await self._post_differences(state, compressor, peer)
        loss, gradient = await peer.gradient(state.x)
        received = await peer.collect(ticket)
        state.models.receive(received, compressor, peer)
        state.models.record_distance(peer)
        if isinstance(state.directions, EdgeLaplacian):
            state.directions.correct_(state.correction, gamma, received, compressor, peer)
        else:
            state.directions.receive(received, compressor, peer)
            state.correction.add_(state.directions.flow, alpha=gamma)
        torch.add(state.correction, self._smooth_gradient(gradient, state, peer), out=state.tracked)
        # Pass a copy of V, which is sent later: the optimizer may overwrite its argument.
        state.local.step(gradient.copy_(state.tracked))
        state.models.pull_(state.x, gamma, peer)
        return loss

    async def _post_differences(self, state: BEERState, compressor: Compressor, peer: Peer) -> Ticket:
        """Send the changes of H and G."""
        models = state.models.encode_messages(state.x, compressor, peer)
        if isinstance(state.directions, EdgeLaplacian):
            directions = state.directions.encode_messages(state.tracked, compressor, peer)
            return await peer.post_each({j: (*models[j], *directions[j]) for j in models})
        return await peer.post((state.models.packed, state.directions.encode_message(state.tracked, compressor, peer)))

    def _smooth_gradient(self, gradient: Tensor, state: Any, peer: Peer) -> Tensor:  # noqa: ARG002  used by MoTEF
        """Return the vector `(d,)` whose mean V tracks; subclasses may smooth the gradient."""
        return gradient
