"""FedSpeed: sharpness-aware local steps with a proximal term, whose bias a dual variable removes.

With the symbols of `server_method`, n the number of all clients, h_i = 0 at first, and both g_i on the same minibatch:

    local step      g = g_i(y_i);     q = (1 - alpha) g + alpha g_i(y_i + rho g / ||g||)
                    y_i+ = y_i - eta (q + lambda (y_i - x + h_i))
    last round      h_i+ = h_i + y_i - x;     x+ = x + gamma (mean_S (y_i - x) + (1/n) sum_all h_i+)

Each client keeps its h_i and the server keeps their mean, so one vector is sent each way. With lambda = 0 there is no
dual variable: h stays 0, and rho = 0 then gives FedAvg with equal weights.

Reference: Sun et al. 2023 (arXiv:2302.10429), with the signs and defaults of the authors' FL-Simulator, whose lambda is
the paper's 1 / lambda. Unlike that code, this does not clip gradients.
"""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.federated.cohort import SERVER, Cohort
from decentral.algorithms.federated.server_method import ClientState, ServerMethod
from decentral.interface.algorithm import buffer
from decentral.interface.alignment import clone_vector
from decentral.interface.peer import Peer


@dataclass(slots=True)
class FedSpeedState(ClientState):
    dual: Tensor  # (d,) h_i
    mean_dual: Tensor  # (d,) at the server; empty elsewhere


@dataclass(frozen=True, kw_only=True)
class FedSpeed(ServerMethod):
    """FedSpeed (Sun et al. 2023): sharpness-aware local steps with a corrected proximal term."""

    rho: Annotated[float, Field(ge=0)] = 0.1
    """Length of the ascent before the second gradient; 0 for no second gradient."""
    alpha: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Weight of the second gradient."""
    proximal: Annotated[float, Field(ge=0)] = 0.1
    """lambda: strength of the proximal term, which pulls toward the server's model. 0 disables this term and its
    correction."""

    @property
    def needs_samples(self) -> bool:
        return self.rho > 0

    def init(self, x: Tensor, peer: Peer) -> FedSpeedState:
        y = clone_vector(x, peer.layout)
        mean_dual = buffer(x if peer.node == SERVER else x[:0])
        return FedSpeedState(x, self.local.bind(y, peer.layout), y, buffer(x), mean_dual)

    async def take_local_step(self, state: FedSpeedState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.y)
        if self.rho:
            norm = peer.compute_norm(gradient).clamp_min(1e-12)
            _, ascended = await peer.gradient(torch.addcdiv(state.y, gradient, norm, value=self.rho), again=True)
            gradient.lerp_(ascended, self.alpha)
        state.local.step(gradient.add_((state.y - state.x).add_(state.dual), alpha=self.proximal))
        return loss

    async def end_job(self, state: FedSpeedState, peer: Peer, cohort: Cohort) -> None:
        change = state.y - state.x
        # Without the proximal term nothing would bring h back, and its mean would be a momentum of 1.
        if self.proximal and cohort.is_client:
            state.dual.add_(change)
        if means := await cohort.reduce((change,)):
            if self.proximal:
                state.mean_dual.add_(means[0], alpha=len(cohort.clients) / peer.nodes)
            state.x.add_(means[0].add_(state.mean_dual), alpha=self.server_lr)
