"""EF21-SGDM: EF21 on a running average of each node's stochastic gradients instead of the gradients themselves.

With C a contractive compressor, eta the learning rate, beta the momentum and grad_i node i's gradient at the common x:

    v_i+ = beta v_i + (1 - beta) grad_i          v_i = grad_i in the first round
    u_i+ = beta u_i + (1 - beta) v_i+            double (EF21-SGD2M); else u_i = v_i
    c_i  = C(u_i+ - g_i)                         g_i = 0 before the first round
    g_i+ = g_i + c_i;    g+ = g + (1/n) sum_i c_i
    x+   = x - eta g+

With small batches, EF21 would follow gradient noise that never vanishes, and the elements that C drops would never be
sent. The average has less noise. The paper's eta is 1 - beta here, and its gamma is eta here. beta = 0 is EF21.
`- eta g+` represents the step of the local optimizer, whose momentum, if any, applies to the mean. The buffers are in
units of gradients, so eta may change.

Reference: Fatkhullin, Tyurin and Richtarik 2023 (arXiv:2305.15155), Algorithm 1, and its double momentum.
"""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from decentral.algorithms.centralized.compressed_allreduce import CompressedAllReduce, CompressedMean
from decentral.algorithms.centralized.ef21 import EF21State, build_state_fields, send_difference
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class EF21SGDMState(EF21State):
    average: Tensor  # (d,) v_i
    second: Tensor | None  # (d,) u_i, if momentum is double


@dataclass(frozen=True, kw_only=True)
class EF21SGDM(CompressedAllReduce):
    """EF21-SGDM (Fatkhullin et al. 2023): EF21 on a running average of each node's stochastic gradients."""

    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: decay of the average per round; the paper's eta is 1 - beta."""
    double: bool = False
    """Whether to use double momentum (EF21-SGD2M), a running average of the running average."""

    def init(self, x: Tensor, peer: Peer) -> EF21SGDMState:
        return EF21SGDMState(
            **build_state_fields("EF21-SGDM", self.compression, x, peer, self.through),
            local=self.local.bind(x, peer.layout),
            average=buffer(x),
            second=buffer(x) if self.double else None,
        )

    async def step(self, state: EF21SGDMState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        weight = 1 - self.momentum if peer.round else 1.0
        u = state.average.lerp_(gradient.to(state.average.dtype), weight)
        if state.second is not None:
            u = state.second.lerp_(u, weight)
        await send_difference(u, state, CompressedMean.of(self.compression, u, peer, self.through))
        state.local.step(gradient.copy_(state.mean), alike=True)
        return loss
