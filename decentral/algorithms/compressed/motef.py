"""MoTEF: BEER that tracks momenta instead of gradients, which removes the noise of minibatches from messages.

With G'_k the minibatch gradients of round k at X^k, and H, G, C, W, gamma and eta as in `beer`:

    M^0 = G'_0;    M^(k+1) = (1 - lambda) M^k + lambda G'_(k+1)
    X^(k+1) = X^k + gamma (W - I) H^k - eta V^k;    V^(k+1) = V^k + gamma (W - I) G^k + M^(k+1) - M^k
    H^(k+1) = H^k + C(X^(k+1) - H^k);               G^(k+1) = G^k + C(V^(k+1) - G^k)

The mean of V is the mean of M in every round. The start is that of `beer`, with V^0 = M^0; lambda = 1 is BEER.

If nodes fail, H, G and V are treated as in `beer`. M does not depend on the neighbors, and starts from 0 at a node that
rejoins.

Reference: Islamov, Gao and Stich 2024 (arXiv:2405.20114), Algorithm 1.
"""

from dataclasses import dataclass
from typing import Annotated

from pydantic import Field
from torch import Tensor

from decentral.algorithms.compressed.beer import BEER, BEERState
from decentral.interface.algorithm import buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class MoTEFState(BEERState):
    momentum: Tensor  # (d,) M


@dataclass(frozen=True, kw_only=True)
class MoTEF(BEER):
    """MoTEF (Islamov et al. 2024): BEER that tracks momenta, for noisy gradients."""

    momentum_step: Annotated[float, Field(gt=0, le=1)] = 0.1
    """lambda: weight of the new gradient in the momentum; 1 is BEER."""

    def init(self, x: Tensor, peer: Peer) -> MoTEFState:
        return MoTEFState(**self._build_state_fields(x, peer), momentum=buffer(x))

    def _smooth_gradient(self, gradient: Tensor, state: MoTEFState, peer: Peer) -> Tensor:
        return state.momentum.lerp_(gradient, self.momentum_step if peer.round else 1.0)
