"""SCAFFOLD: control variates replace the client-specific part of a gradient with the mean over all clients.

With the symbols of `server_method`, n the number of all clients, and c = c_i = 0 at first:

    local step      y_i+ = y_i - eta (g_i(y_i) - c_i + c)
    last round      c_i+ = the mean of the K gradients g_i(y_i)     (option II),   or grad f_i(x)     (option I)
                    x+ = x + gamma mean_S (y_i - x);     c+ = c + (1/n) sum_S (c_i+ - c_i)

The paper writes option II as c_i - c + (x - y_i) / (K eta). Both forms are equal for plain SGD at a constant learning
rate, but the mean of the gradients is valid for any local optimizer. Two vectors are sent each way.

Reference: Karimireddy et al. 2020 (arXiv:1910.06378), Algorithm 1.
"""

from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from decentral.algorithms.federated.cohort import Cohort
from decentral.algorithms.federated.server_method import ClientState, ServerMethod
from decentral.interface.algorithm import buffer
from decentral.interface.alignment import clone_vector
from decentral.interface.peer import Peer


@dataclass(slots=True)
class ScaffoldState(ClientState):
    mean_variate: Tensor  # (d,) c
    variate: Tensor  # (d,) c_i
    next_variate: Tensor  # (d,) c_i+, summed during the job


@dataclass(frozen=True, kw_only=True)
class Scaffold(ServerMethod):
    """SCAFFOLD (Karimireddy et al. 2020): local steps that control variates keep from drifting."""

    variate: Literal["steps", "full"] = "steps"
    """How a client computes its next control variate. `steps`: the mean gradient of its local steps. `full`: its full
    gradient at the server's model."""

    @property
    def needs_samples(self) -> bool:
        return self.variate == "full"

    def init(self, x: Tensor, peer: Peer) -> ScaffoldState:
        y = clone_vector(x, peer.layout)
        return ScaffoldState(x, self.local.bind(y, peer.layout), y, buffer(x), buffer(x), buffer(x))

    async def begin_job(self, state: ScaffoldState, peer: Peer, cohort: Cohort) -> None:
        await cohort.broadcast_((state.x, state.mean_variate))
        state.y.copy_(state.x)
        state.next_variate.zero_()
        if self.variate == "full" and cohort.is_client:
            state.next_variate.copy_((await peer.full_gradient(state.y)).gradient)

    async def take_local_step(self, state: ScaffoldState, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.y)
        if self.variate == "steps":
            state.next_variate.add_(gradient, alpha=1 / self.every)
        state.local.step(gradient.sub_(state.variate).add_(state.mean_variate))
        return loss

    async def end_job(self, state: ScaffoldState, peer: Peer, cohort: Cohort) -> None:
        if means := await cohort.reduce((state.y - state.x, state.next_variate - state.variate)):
            state.x.add_(means[0], alpha=self.server_lr)
            state.mean_variate.add_(means[1], alpha=len(cohort.clients) / peer.nodes)
        if cohort.is_client:
            state.variate.copy_(state.next_variate)
