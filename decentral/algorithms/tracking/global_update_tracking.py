"""Global update tracking (GUT): tracks the mean update of all nodes from the models that D-SGD sends anyway.

With W the mixing matrix, eta the learning rate and g_i node i's gradient at the mixed (W x)_i, weight decay included:

    delta = g - (W x - x) / eta
    y     = delta + mu (W y' - (W x' - x') / eta' - delta')       primes: of the round before; zeros in the first
    x+    = x - eta y

The authors send y and keep copies of the neighbors' models. But the last line gives W y' = (W x' - W x) / eta', so the
mixed models are enough. With z = W x and h = z - eta g, the step of plain D-SGD:

    z = W x;    x+ = h + mu (eta / eta') (z - h')

So one vector is kept, and D-SGD's message is the only one. The mean of y is the mean of g, so the mean of x moves as in
D-SGD. At the fixed point x+ = z - (1 - mu) eta g, so the bias is that of combine-then-adapt D-SGD with (1 - mu) eta. If
the learning rate rises, eta / eta' is taken as 1 (`rescale`).

Without gradients, r^2 - l (1 + mu) r + l mu is the characteristic polynomial of the part of x along W's eigenvalue l.
Its roots are within the unit circle if l is above -1 / (1 + 2 mu), which is -0.36 at mu = 0.9. Below that bound,
differences between nodes grow at any learning rate.

Note: If the mixing matrix W has an eigenvalue below -1 / (1 + 2 `mu`), (I+W)/2 replaces it.

Reference: Aketi, Hashemi and Roy 2023 (arXiv:2305.04792), Algorithm 1, with averaging rate 1, without momentum, and
with the gradient at the mixed model, as in their code.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.rising_rate import Rescaling
from decentral.interface.algorithm import Algorithm, State, buffer
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.topology.lazy_mixing import EIGENVALUE_TOLERANCE, check_static_mixing, least_eigenvalue, make_lazy
from decentral.topology.topology import Topology


@dataclass(slots=True)
class UpdateTrackingState(State):
    half: Tensor  # (d,) h of the last round
    lr: float = 0.0  # eta of the last round; 0 before the first
    is_relative: bool = False  # whether `half` is stored minus x, as it is whenever a loop may write to x


@dataclass(frozen=True, kw_only=True)
class UpdateTracking(Rescaling, Algorithm):
    """The traits of GUT, with and without momentum."""

    needs_equal_models: ClassVar[bool] = True  # the corrections of all nodes must start anew together
    needs_of_mixing: ClassVar[Guarantee] = Guarantee.LINEAR | Guarantee.KEPT_MEAN
    limits: ClassVar[Limits] = {
        Guarantee.EXTRA_GOSSIP: "would count extra gossip as a difference from its last round",
        Guarantee.OWN_RATES: "needs the same learning rate at all nodes",
    }
    replaces_optimizer: ClassVar[bool] = True
    survives: ClassVar[bool] = True


@dataclass(frozen=True, kw_only=True)
class GlobalUpdateTracking(UpdateTracking):
    """Global update tracking, GUT (Aketi, Hashemi and Roy 2023): tracks the mean update from the models alone."""

    mu: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """Factor of the correction; 0 is D-SGD, combine-then-adapt."""

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        return keep_eigenvalues_above(-1 / (1 + 2 * self.mu), graph, "GUT", f"mu {self.mu:g}")

    def init(self, x: Tensor, peer: Peer) -> UpdateTrackingState:
        return UpdateTrackingState(x=x, local=self.local.bind(x, peer.layout), half=buffer(x))

    async def step(self, state: UpdateTrackingState, peer: Peer) -> Tensor:
        x = state.x
        await mix_beside_(x, state.half, peer, is_relative=state.is_relative)
        state.is_relative = True
        loss, gradient = await peer.gradient(x)
        state.local.decay_(gradient)
        lag = state.half if state.lr else state.half.zero_()
        last_lr, lr = state.lr, self.follow_rate_(state, state.local.lr, lag)
        x.add_(gradient, alpha=-state.local.lr).sub_(lag.mul_(self.mu * lr / (last_lr or lr)))
        return loss


async def mix_beside_(x: Tensor, earlier: Tensor, peer: Peer, *, is_relative: bool) -> None:
    """Mix `x: (d,)`, and leave in `earlier: (d,)` an earlier model minus the mixed one.

    Stored so, the earlier model moves with whatever a loop writes to x, and the correction does not repeat the write.

    Args:
        is_relative: whether `earlier` is a difference to x already. Older checkpoints have the model itself.
    """
    if is_relative:
        earlier.add_(x)
    await peer.mix_(x)
    earlier.sub_(x)


def keep_eigenvalues_above(bound: float, graph: Topology, method: str, options: str) -> tuple[Topology, str]:
    """Return the topology, or if W has an eigenvalue at the bound or below, that with (I+W)/2 and a warning.

    Raises:
        ConfigError: W changes from turn to turn.
    """
    check_static_mixing(graph, method)
    last = least_eigenvalue(graph)
    if last > bound + EIGENVALUE_TOLERANCE:
        return graph, ""
    return make_lazy(graph), (
        f"the mixing matrix of {graph.name} has the eigenvalue {last:.4f}, and {method} with {options} needs all "
        f"above {bound:.4f}: it runs with (I+W)/2"
    )
