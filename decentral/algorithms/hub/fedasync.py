"""FedAsync: a parameter server mixes each returned model into its own, with less weight for staler models.

With x the server's model, y a node's model after tau local steps from the received model x', s the number of updates of
x since x' was sent, eta the learning rate and g(.) the node's minibatch gradient:

    at a node       y <- y - eta (g(y) + rho (y - x'))    tau times, from y = x'
    at the server   x+ = (1 - a_s) x + a_s y,    a_s = a w(s)

    constant      w(s) = 1
    polynomial    w(s) = (1 + s)^-p
    hinge         w(s) = 1 if s <= b, else 1 / (1 + c (s - b))

`- eta (...)` represents the step of the local optimizer, along the gradient of f(y) + rho/2 |y - x'|^2.

As in the paper, a node's loss counts by the sum of its results' a_s. With `assign: ready`, fast nodes return more
results, and w weights theirs higher. With non-IID data, both bias the model toward fast nodes.

Reference: Xie, Koyejo and Gupta 2019 (arXiv:1903.03934), Algorithm 1.
"""

from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import Field
from torch import Tensor

from decentral.algorithms.hub.federated_job import FederatedMethod
from decentral.algorithms.hub.hub_method import HubState, Result
from decentral.algorithms.hub.hub_state import Job
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class FedAsync(FederatedMethod):
    """FedAsync (Xie et al. 2019): a parameter server mixes in each returned model, with less weight if it is stale."""

    mix: Annotated[float, Field(gt=0, le=1)] = 0.6
    """a: weight of a model that returns without delay."""
    weigh: Literal["constant", "polynomial", "hinge"] = "polynomial"
    """Weight factor for a model with staleness s. `constant`: 1. `polynomial`: (1+s)^-exponent. `hinge`:
    1/(1 + hinge_slope max(s - hinge_after, 0))."""
    exponent: Annotated[float, Field(ge=0)] = 0.5
    """p: exponent of `weigh: polynomial`."""
    hinge_after: Annotated[int, Field(ge=0)] = 4
    """b: largest staleness at which `weigh: hinge` gives full weight."""
    hinge_slope: Annotated[float, Field(ge=0)] = 10.0
    """c: how fast `weigh: hinge` reduces the weight beyond `hinge_after`."""
    proximal: Annotated[float, Field(ge=0)] = 0.0
    """rho: strength of the proximal term, which keeps local steps near the received model."""

    def describe_speed_bias(self) -> str:
        return super().describe_speed_bias() or (f"weigh: {self.weigh}" if self.weigh != "constant" else "")

    def adjust_gradient(self, gradient: Tensor, state: HubState) -> Tensor:
        return gradient.add_(state.x - state.start, alpha=self.proximal) if self.proximal else gradient

    @property
    def keeps_start_models(self) -> bool:  # type: ignore[override]
        return self.compression != "none"  # nodes then send y - x', since 16 bits of y would lose small steps

    def compute_result(self, state: HubState) -> Tensor:
        return super().compute_result(state) if self.keeps_start_models else state.x

    def read_result(self, sent: Tensor, job: Job) -> Tensor:
        return sent if job.start is None else job.start + sent

    def discount_result(self, state: HubState, vector: Tensor, discount: float) -> Tensor:
        return state.x.lerp(vector, discount)

    def apply_results(self, state: HubState, results: list[Result], peer: Peer) -> None:  # noqa: ARG002
        [result] = results
        delay = result.delay(state)
        state.record_staleness(delay)
        state.x.lerp_(result.vector, self.mix * self.weight(delay))
        state.changes += 1

    def weight(self, delay: int) -> float:
        """Return w(s)."""
        if self.weigh == "polynomial":
            return float((1 + delay) ** -self.exponent)
        if self.weigh == "hinge":
            return 1 / (1 + self.hinge_slope * max(delay - self.hinge_after, 0))
        return 1.0
