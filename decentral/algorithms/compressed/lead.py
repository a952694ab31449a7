"""LEAD: a primal-dual method that sends compressed differences and still reaches the optimum with non-IID data.

With W the mixing matrix, eta the learning rate, g_i node i's minibatch gradient at x_i, weight decay included, and C an
unbiased compressor, stacked by nodes:

    Y  = X - eta G - eta D
    Q  = C(Y - H);    Yhat = H + Q;    Yhat_w = H_w + W Q
    H+ = (1 - alpha) H + alpha Yhat;    H_w+ = (1 - alpha) H_w + alpha Yhat_w            so that H_w = W H
    D+ = D + gamma / (2 eta) (Yhat - Yhat_w)                                             D = 0 before the first round
    X+ = X - eta G - eta D+

D approaches minus each node's own gradient at the optimum, so Y - H tends to 0 and the compression error with it. D is
in units of gradients: it stays valid if eta falls, and is scaled down if eta rises (`rescale`). H starts from x^0,
which all nodes have. Without compression and with gamma = alpha = 1, LEAD is Exact Diffusion.

The state holds H_w - H, and Yhat_w - Yhat is this difference plus (W - I) Q. The larger C's variance, the smaller alpha
and gamma must be. The paper's alpha = 0.5 and gamma = 1 are for five values per element (0, 1/2 and 1 with signs),
which it calls 2 bits. They also work for the fifteen values of 4 bits. With the three values that 2 bits have here, an
MLP on digits diverges; it learns with alpha = 0.1 and gamma = 0.2.

With fault tolerance (`survive`), each edge has its own H. If an edge is lost, each end subtracts what the edge has
added to D, so D still sums to 0 over the remaining nodes. If the edge is restored, its H starts from x^0 again. This
takes the memory of three vectors per neighbor.

Reference: Liu, Li, Wang, Tang and Yan 2021 (arXiv:2007.00232), Algorithm 1.
"""

from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.compressed_method import CompressedMethod
from decentral.algorithms.compressed.public_copy import build_unbiased_compressor
from decentral.algorithms.compressed.public_laplacian import EdgeLaplacian, PublicLaplacian
from decentral.algorithms.payload_decoding import COMPRESSED_LIMITS
from decentral.algorithms.rising_rate import Rescaling
from decentral.algorithms.tracking.laplacian_update import correction_buffer
from decentral.compression import CompressorSpec, Space, build_compressor
from decentral.config.compression import QSGD
from decentral.interface.algorithm import State, buffer
from decentral.interface.distance_meter import sum_neighbor_weights
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import LossAndGradient, Peer
from decentral.primitives.placement import find_widest_dtype
from decentral.topology.stochastic_matrices import MatrixKind

FOUR_BITS = QSGD(name="qsgd", bits=4, norm="inf", block=512)


@dataclass(slots=True)
class LEADState(State):
    copy: PublicLaplacian | EdgeLaplacian  # `own` is H, `flow` is H_w - H; or H by edge
    dual: Tensor  # (d,) D, whose sum over all nodes is 0
    ahead: Tensor  # (d,) scratch: Y
    lr: float = field(default=0.0, kw_only=True)  # eta of the last round; 0 before the first


@dataclass(frozen=True, kw_only=True)
class LEAD(Rescaling, CompressedMethod):
    """LEAD (Liu et al. 2021): a primal-dual method with unbiased compression, exact with non-IID data.

    It uses the learning rate and the weight decay of the experiment's `optimizer:` section.
    """

    limits: ClassVar[Limits] = {**COMPRESSED_LIMITS, Guarantee.OWN_RATES: "needs the same learning rate at all nodes"}
    mixing: ClassVar[MatrixKind] = "symmetric"
    replaces_optimizer: ClassVar[bool] = True
    published_as: ClassVar[str] = "LEAD"

    compression: CompressorSpec = FOUR_BITS
    """Compressor of the difference between a model and its public copy. It must be unbiased; the default has 4 bits."""
    consensus_step: Annotated[float, Field(gt=0, le=1)] = 1.0
    """gamma: step size of the correction toward the neighbors' public copies. Use 0.2 with 2 bits per element."""
    copy_step: Annotated[float, Field(gt=0, le=1)] = 0.5
    """alpha: step size of a public copy toward what was sent. Use 0.1 with 2 bits per element."""

    def init(self, x: Tensor, peer: Peer) -> LEADState:
        kind = EdgeLaplacian if peer.survives else PublicLaplacian
        copy = kind.of(x, build_unbiased_compressor(self.compression, x, peer, find_widest_dtype(x.device)), peer)
        local = self.local.bind(x, peer.layout)
        return LEADState(x=x, local=local, copy=copy, dual=correction_buffer(x), ahead=buffer(x))

    def forget(self, state: LEADState, neighbor: int) -> None:
        if isinstance(state.copy, EdgeLaplacian):
            state.copy.forget(state.dual, neighbor)

    async def step(self, state: LEADState, peer: Peer) -> Tensor:
        compressor = build_compressor(self.compression, Space.of(state.x, peer.layout))
        loss, gradient = await self._estimate_gradient(state, peer)
        flows = state.copy.flows.values() if isinstance(state.copy, EdgeLaplacian) else ()
        # Never 0, at which D would grow without moving x.
        lr = self.follow_rate_(state, state.local.lr, state.dual, *flows)
        state.x.add_(state.local.decay_(gradient), alpha=-state.local.lr)
        torch.add(state.x, state.dual, alpha=-lr, out=state.ahead)
        share = -self.consensus_step / (2 * lr)
        if isinstance(state.copy, EdgeLaplacian):
            messages = state.copy.encode_messages(state.ahead, compressor, peer, self.copy_step)
            state.copy.correct_(state.dual, share, await peer.exchange_each(messages), compressor, peer, self.copy_step)
            state.copy.copies.record_distance(peer)
        else:
            packed = state.copy.encode_message(state.ahead, compressor, peer, self.copy_step)
            received = await peer.exchange((packed,))
            state.dual.add_(state.copy.flow, alpha=share)
            state.copy.add_(state.dual, share, received, compressor, peer)
            state.copy.receive(received, compressor, peer, self.copy_step)
            peer.meter.record([(1, state.copy.flow)], sum_neighbor_weights(peer.row()))
        state.x.add_(state.dual, alpha=-lr)
        return loss

    def _estimate_gradient(self, state: Any, peer: Peer) -> Awaitable[LossAndGradient]:
        """Return the minibatch loss and the node's gradient at `state.x`, which the step may overwrite."""
        return peer.gradient(state.x)
