"""EControl: EF21's estimate and EF14's error in one message, weighted so that the error does not oscillate.

With C a contractive compressor, eta the learning rate, kappa the control, n nodes that all hold the same x and g_i node
i's minibatch gradient there, weight decay included:

    c_i  = C(kappa e_i / eta + g_i - h_i)        h = e = 0 before the first round
    h_i+ = h_i + c_i;    h+ = h + (1/n) sum_i c_i
    e_i+ = e_i + eta (g_i - h_i+)
    x+   = x - eta h+

So x - (1/n) sum_i e_i follows uncompressed SGD, as in EF14, and h_i tracks the gradient, as in EF21 (kappa = 0). The
paper's e is this e divided by eta. Here e is in units of parameters, so it stays valid when eta changes. But e / eta
would grow without bound as eta approaches 0, and would remain in h when eta rises again. So c_i uses the largest eta so
far.

Reference: Gao, Islamov and Stich 2024 (arXiv:2311.05645), whose eta is kappa and whose gamma is eta.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.compressed_allreduce import CompressedAllReduce, CompressedMean
from decentral.algorithms.centralized.ef21 import EF21State, build_state_fields, send_difference
from decentral.algorithms.rising_rate import MIN_LR
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class EControlState(EF21State):
    residual: Tensor  # (d,) e; `estimate` and `mean` are h_i and h
    wanted: Tensor  # (d,) scratch: the target of h_i
    peak_lr: float = MIN_LR  # largest eta so far


@dataclass(frozen=True, kw_only=True)
class EControl(CompressedAllReduce):
    """EControl (Gao et al. 2024): EF21 with error feedback, weighted by `control`."""

    replaces_optimizer: ClassVar[bool] = True

    control: Annotated[float | None, Field(ge=0, le=1)] = None
    """kappa: weight of the error in a message. The default is the compressor's contraction factor delta. 0 gives
    EF21."""
    by_peak_rate: bool = True
    """Whether the error is divided by the largest learning rate so far, instead of the current one. false can diverge
    if the learning rate rises from near 0."""

    def init(self, x: Tensor, peer: Peer) -> EControlState:
        return EControlState(
            **build_state_fields("EControl", self.compression, x, peer, self.through),
            local=self.local.bind(x, peer.layout),
            residual=buffer(x),
            wanted=buffer(x),
        )

    async def step(self, state: EControlState, peer: Peer) -> Tensor:
        compressed_mean = CompressedMean.of(self.compression, state.estimate, peer, self.through)
        loss, gradient = await peer.gradient(state.x)
        lr, kappa = state.local.lr, compressed_mean.compressor.contraction if self.control is None else self.control
        assert kappa is not None
        g = state.local.decay_(gradient)
        state.peak_lr = max(state.peak_lr, lr)
        divisor = state.peak_lr if self.by_peak_rate else max(lr, MIN_LR)
        torch.add(g, state.residual, alpha=kappa / divisor, out=state.wanted)
        await send_difference(state.wanted, state, compressed_mean)
        state.residual.add_(g, alpha=lr).sub_(state.estimate, alpha=lr)
        state.x.add_(state.mean, alpha=-lr)
        return loss
