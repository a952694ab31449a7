"""FedGA and GradAlign: clients start from displaced models, which aligns their gradients.

With the symbols of `server_method`, and eta_0 the base learning rate, before its schedule is applied:

    first round     c = mean_S grad f_i(x);     y_i = x - beta (eta / eta_0) (c - grad f_i(x))

The rest is FedAvg with equal weights. The displacements sum to 0. To first order in beta they add the gradient of
beta R to the gradient of the loss, where R = mean_S ||grad f_i - c||^2 / 2. GradAlign is K = 1. A work item takes two
round trips.

Reference: Dandi, Barba and Jaggi 2022 (arXiv:2106.13897), following the authors' code.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.federated.cohort import Cohort
from decentral.algorithms.federated.server_method import ClientState, ServerMethod
from decentral.config.options import Internal
from decentral.interface.algorithm import buffer
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer


@dataclass(slots=True)
class FedGAState(ClientState):
    base_lr: float  # eta_0


@dataclass(frozen=True, kw_only=True)
class FedGA(ServerMethod):
    """FedGA (Dandi et al. 2022): local steps from a model that is displaced by the client's own gradient."""

    needs_samples: ClassVar[bool] = True
    limits: ClassVar[Limits] = {**ServerMethod.limits, Guarantee.OWN_RATES: "needs the same learning rate at all nodes"}

    displacement: Annotated[float, Field(ge=0)] = 0.05
    """beta: factor on the difference between a client's gradient and the mean gradient. It follows the learning-rate
    schedule."""

    def init(self, x: Tensor, peer: Peer) -> FedGAState:
        plain = super().init(x, peer)
        return FedGAState(x, plain.local, plain.y, plain.local.lr)

    async def begin_job(self, state: FedGAState, peer: Peer, cohort: Cohort) -> None:
        await super().begin_job(state, peer, cohort)
        own = (await peer.full_gradient(state.y)).gradient if cohort.is_client else buffer(state.x)
        mean = own.clone()
        await cohort.average_(mean)
        state.y.add_(own.sub_(mean), alpha=self.displacement * state.local.lr / state.base_lr)


@dataclass(frozen=True, kw_only=True)
class GradAlign(FedGA):
    """GradAlign (Dandi et al. 2022): parallel SGD on gradients at displaced models; FedGA with one local step."""

    every: Internal[int] = 1
