"""Mime: MimeLite with the correction of SVRG, so that local steps follow the gradient of all participating clients.

With the symbols of `mime-lite`, and both g_i on the same minibatch:

    first round     c = mean_S grad f_i(x), which the server sends back to S
    local step      y_i+ = y_i - eta U(g_i(y_i) - g_i(x) + c, s)

With K = 1 this is the base optimizer on c, whatever the minibatches are.

Reference: Karimireddy et al. 2020 (arXiv:2008.03606), following google/fedjax, except for the form of the momentum.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from decentral.algorithms.federated.cohort import Cohort
from decentral.algorithms.federated.mime_lite import MimeLite, MimeState
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class CorrectedMimeState(MimeState):
    correction: Tensor  # (d,) c without its weight decay, which that of g_i(x) cancels


@dataclass(frozen=True, kw_only=True)
class Mime(MimeLite):
    """Mime (Karimireddy et al. 2020): MimeLite whose gradients are corrected by a gradient at the server's model."""

    def init(self, x: Tensor, peer: Peer) -> CorrectedMimeState:
        lite = super().init(x, peer)
        return CorrectedMimeState(x, lite.local, lite.y, lite.statistics, lite.full_gradient, buffer(x))

    async def begin_job(self, state: CorrectedMimeState, peer: Peer, cohort: Cohort) -> None:
        await super().begin_job(state, peer, cohort)
        await cohort.average_(state.full_gradient)
        torch.sub(state.full_gradient, state.local.decay_(state.correction.zero_()), out=state.correction)

    async def take_local_step(self, state: CorrectedMimeState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.y)
        _, at_server = await peer.gradient(state.x, again=True)
        self._descend(state, state.local.decay_(gradient.sub_(at_server).add_(state.correction)))
        return loss

    async def end_job(self, state: MimeState, peer: Peer, cohort: Cohort) -> None:  # noqa: ARG002
        if means := await cohort.reduce((state.y - state.x,)):
            self._update_server(state, means[0], state.full_gradient)
