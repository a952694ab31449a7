"""MimeLite: clients step with the statistics of the server's optimizer, which stay frozen during a work item.

The notation is that of `server_method`, and s is the statistics. Means are weighted by the number of samples, and all
gradients include weight decay:

    local step      y_i+ = y_i - eta U(g_i(y_i), s)
    last round      x+ = x + gamma mean_S (y_i - x);     s+ = V(c, s),   c = mean_S grad f_i(x) at the old x

V is the optimizer's update of its statistics, and U the direction in which it would step after that update:

    sgd     V: m+ = beta m + (1 - beta) g                                   U = m+
    adam    V: the same, v+ = beta2 v + (1 - beta2) g^2, t+ = t + 1         U = mhat+ / (sqrt(vhat+) + epsilon)

Reference: Karimireddy et al. 2020 (arXiv:2008.03606), following google/fedjax, except for the form of the momentum.
"""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field
from torch import Tensor

from decentral.algorithms.federated.cohort import Cohort
from decentral.algorithms.federated.server_method import ClientState, ServerMethod
from decentral.errors import ConfigError
from decentral.interface.algorithm import buffer
from decentral.interface.alignment import clone_vector
from decentral.interface.peer import Payload, Peer


@dataclass(slots=True)
class MimeState(ClientState):
    statistics: Payload  # s: m (d,); for Adam also v (d,) and t ()
    full_gradient: Tensor  # (d,) grad f_i(x); in Mime their mean c


@dataclass(frozen=True, kw_only=True)
class MimeLite(ServerMethod):
    """MimeLite (Karimireddy et al. 2020): local steps with the server's momentum, which only the server updates."""

    needs_samples: ClassVar[bool] = True
    replaces_optimizer: ClassVar[bool] = True
    weighs_samples: ClassVar[bool] = True

    base: Literal["sgd", "adam"] = "sgd"
    """The optimizer that the clients mimic: SGD with momentum, or Adam."""
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: decay of the mean gradient per work item."""
    beta2: Annotated[float, Field(ge=0, lt=1)] = 0.99
    """Decay of the mean squared gradient, with `base: adam`."""
    epsilon: Annotated[float, Field(gt=0)] = 1e-3
    """Added to the square root of the mean squared gradient, with `base: adam`."""

    def __post_init__(self) -> None:
        if self.base == "sgd" and (self.beta2, self.epsilon) != (MimeLite.beta2, MimeLite.epsilon):
            raise ConfigError("found beta2 or epsilon with base: sgd; set base: adam, or omit them")

    def init(self, x: Tensor, peer: Peer) -> MimeState:
        y = clone_vector(x, peer.layout)
        statistics = (buffer(x),) if self.base == "sgd" else (buffer(x), buffer(x), x.new_zeros(()))
        return MimeState(x, self.local.bind(y, peer.layout), y, statistics, buffer(x))

    async def begin_job(self, state: Any, peer: Peer, cohort: Cohort) -> None:
        await cohort.broadcast_((state.x, *state.statistics))
        state.y.copy_(state.x)
        if cohort.is_client:
            state.full_gradient.copy_(state.local.decay_((await peer.full_gradient(state.y)).gradient))

    async def take_local_step(self, state: Any, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.y)
        self._descend(state, state.local.decay_(gradient))
        return loss

    async def end_job(self, state: MimeState, peer: Peer, cohort: Cohort) -> None:  # noqa: ARG002
        if means := await cohort.reduce((state.y - state.x, state.full_gradient)):
            self._update_server(state, *means)

    def _update_server(self, state: MimeState, change: Tensor, gradient: Tensor) -> None:
        state.x.add_(change, alpha=self.server_lr)
        state.statistics = self._compute_statistics(state.statistics, gradient)

    def _descend(self, state: MimeState, gradient: Tensor) -> None:
        """Move y along U."""
        direction, *of_adam = self._compute_statistics(state.statistics, gradient)
        if of_adam:
            v, t = of_adam
            direction.div_(1 - self.momentum**t).div_(v.div_(1 - self.beta2**t).sqrt_().add_(self.epsilon))
        state.y.add_(direction, alpha=-state.local.lr)

    def _compute_statistics(self, statistics: Payload, gradient: Tensor) -> Payload:
        """Return V as new tensors."""
        m = statistics[0].lerp(gradient, 1 - self.momentum)
        if self.base == "sgd":
            return (m,)
        return m, statistics[1].lerp(gradient.square(), 1 - self.beta2), statistics[2] + 1
