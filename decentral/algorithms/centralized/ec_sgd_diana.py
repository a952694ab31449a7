"""EC-SGD-DIANA: EF14 on gradients minus learned shifts, so that the compression error vanishes at the optimum.

With C a contractive and Q an unbiased compressor, eta the learning rate, alpha the shifts' learning rate, n nodes that
all hold the same x and ghat_i node i's minibatch gradient there:

    g_i  = ghat_i - h_i + h                      h = e = 0 before the first round
    v_i  = C(e_i + eta g_i);    e_i+ = e_i + eta g_i - v_i
    x+   = x - (1/n) sum_i v_i
    d_i  = Q(ghat_i - h_i)
    h_i+ = h_i + alpha d_i;    h+ = h + alpha (1/n) sum_i d_i

The mean of all g_i equals the mean of all ghat_i, since h is the mean of all h_i. Both messages are sent together. As
in EF14, `- eta g` is the local optimizer's step, and e is in units of parameters; shifts are in units of gradients.

Reference: Gorbunov, Kovalev, Makarenko and Richtarik 2020 (arXiv:2010.12292), EC-SGD-DIANA; the bias correction of
Stich 2020 (arXiv:2009.02388) is of this kind.
"""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.compressed_allreduce import CompressedAllReduce, CompressedMean, exchange_messages
from decentral.algorithms.centralized.diana import compute_shift_rate
from decentral.algorithms.centralized.ef14 import EF14State, add_step_
from decentral.compression import CompressorSpec
from decentral.config.compression import RandomK
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer

NAME = "EC-SGD-DIANA"
SAMPLED = RandomK(name="random-k", unbiased=True)


@dataclass(slots=True)
class ECSGDDIANAState(EF14State):
    shift: Tensor  # (d,) h_i
    mean_shift: Tensor  # (d,) h, the same at all nodes
    shift_message: Tensor


@dataclass(frozen=True, kw_only=True)
class ECSGDDIANA(CompressedAllReduce):
    """EC-SGD-DIANA (Gorbunov et al. 2020): EF14 on gradients minus shifts that are learned by a second compressor."""

    shift_compression: CompressorSpec = SAMPLED
    """Unbiased compressor of the difference between gradient and shift."""
    shift_rate: Annotated[float | None, Field(gt=0, le=1)] = None
    """alpha: learning rate of the shifts. The default is 1 / (1 + omega), the largest value that the theory allows."""

    def _build_all_reduces(self, like: Tensor, peer: Peer) -> tuple[CompressedMean, CompressedMean]:
        return (
            CompressedMean.of(self.compression, like, peer, self.through),
            CompressedMean.of(self.shift_compression, like, peer, self.through, purpose="shift"),
        )

    def init(self, x: Tensor, peer: Peer) -> ECSGDDIANAState:
        residual = buffer(x)
        compressed_mean, compressed_shift_mean = self._build_all_reduces(residual, peer)
        compressed_mean.require_contractive(NAME)
        compute_shift_rate(compressed_shift_mean, NAME, self.shift_rate)
        message, memory = compressed_mean.prepare_message(x.device)
        return ECSGDDIANAState(
            x=x,
            local=self.local.bind(x, peer.layout),
            residual=residual,
            mean=buffer(x),
            message=message,
            memory=memory,
            shift=buffer(x),
            mean_shift=buffer(x),
            shift_message=compressed_shift_mean.prepare_message(x.device)[0],
        )

    async def step(self, state: ECSGDDIANAState, peer: Peer) -> Tensor:
        compressed_mean, compressed_shift_mean = self._build_all_reduces(state.residual, peer)
        alpha = compute_shift_rate(compressed_shift_mean, NAME, self.shift_rate)
        loss, gradient = await peer.gradient(state.x)
        ghat = gradient.to(state.shift.dtype)
        torch.sub(ghat, state.shift, out=state.mean).add_(state.mean_shift)
        compressed_shift_mean.compressor.encode_difference(
            ghat, state.shift, state.shift_message, compressed_shift_mean.key, step=alpha
        )
        add_step_(state.residual, state, gradient.copy_(state.mean), scratch=state.mean)
        compressed_mean.compressor.encode_residual(state.residual, state.message, compressed_mean.key, state.memory)
        steps, differences = await exchange_messages(
            (compressed_mean, state.message), (compressed_shift_mean, state.shift_message)
        )
        compressed_mean.add_(state.mean.zero_(), steps)
        state.x.sub_(state.mean)
        compressed_shift_mean.add_(state.mean_shift, differences, share=alpha)
        return loss
