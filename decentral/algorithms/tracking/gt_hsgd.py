"""GT-HSGD: gradient tracking of a hybrid estimate v, which carries earlier minibatches over to the current model.

With W the mixing matrix, eta the learning rate and g(.) each node's gradient on this round's minibatch:

    v^k     = g(x^k) + (1 - beta) (v^(k-1) - g(x^(k-1)))         v^0: the mean gradient of b_0 minibatches
    y^k     = W (y^(k-1) + v^k - v^(k-1))                        y^0 = W v^0
    x^(k+1) = W (x^k - eta y^k)

beta = 1 is gradient tracking, and beta = 0 the recursion of SARAH. Like a moving average, v scales the variance of
noise that does not depend on x by beta / (2 - beta). Unlike a moving average, it does not lag behind the model.
`- eta y` represents the step of the local optimizer.

v is local to the node, and is valid however x^k was obtained. So extra gossip and evicted neighbors affect only the
tracking.

Reference: Xin, Khan and Kar 2021 (ICML), "A hybrid variance-reduced method for decentralized stochastic non-convex
optimization".
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.tracking.gradient_tracking import GradientTracking, TrackingOrder, TrackingState
from decentral.algorithms.tracking.laplacian_update import correction_buffer
from decentral.interface.algorithm import buffer
from decentral.interface.peer import LossAndGradient, Peer


@dataclass(slots=True, kw_only=True)
class HybridState(TrackingState):
    estimate: Tensor  # (d,) v
    previous: Tensor  # (d,) the model whose gradient v estimates
    has_estimate: bool = False  # not told by the round: a node that rejoins begins in a later one


@dataclass(frozen=True, kw_only=True)
class GTHSGD(GradientTracking):
    """GT-HSGD (Xin et al. 2021): gradient tracking with less noise, at the cost of two gradients per minibatch."""

    allows_absence: ClassVar[bool] = False

    order: TrackingOrder = "adapt-then-combine"
    """Recursion of the tracking, as in gradient-tracking; the paper's is adapt-then-combine."""
    beta: Annotated[float, Field(ge=0, le=1)] = 0.1
    """Weight of the new minibatch. The estimate averages over about 1 / beta minibatches."""
    initial_batches: Annotated[int, Field(ge=1, le=1000)] = 1
    """b_0: minibatches of a node's first estimate; each takes the memory of one more gradient."""

    def init(self, x: Tensor, peer: Peer) -> HybridState:
        return HybridState(
            x=x,
            local=self.local.bind(x, peer.layout),
            tracked=buffer(x),
            correction=correction_buffer(x),
            drift=buffer(x),
            estimate=buffer(x),
            previous=x.clone(),
        )

    async def _estimate_gradient(self, state: HybridState, peer: Peer) -> LossAndGradient:
        if state.has_estimate:
            loss, gradient = await peer.gradient(state.x)
            _, before = await peer.gradient(state.previous, again=True)
            state.estimate.sub_(before).mul_(1 - self.beta).add_(gradient)
        else:
            for _batch in range(self.initial_batches):
                loss, gradient = await peer.gradient(state.x)
                state.estimate.add_(gradient, alpha=1 / self.initial_batches)
            state.has_estimate = True
        state.previous.copy_(state.x)
        return LossAndGradient(loss, gradient.copy_(state.estimate))
