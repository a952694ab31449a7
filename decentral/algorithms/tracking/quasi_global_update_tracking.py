"""QG-GUTm: global update tracking with quasi-global momentum, which includes the neighbors' steps.

With W the mixing matrix, eta the learning rate, g_i node i's gradient at z_i, weight decay included, and primes for the
round before (all of them zero in the first):

    z  = W x
    y  = g - (z - x) / eta - mu (z - r') / eta'
    m  = beta m' + y;    x+ = x - eta m
    r  = z - eta g - beta (z - x)

The authors send differences of models and keep copies of the neighbors' models, from which they compute

    delta = g - (z - x) / eta
    y     = delta - mu ((W (x - x') + (1 + beta) (W x' - x')) / eta' + delta')

This is the same y. beta = 0 is GUT. With mu = 0, x+ = z - eta g + beta (x - x'): combine-then-adapt D-SGD with
heavy-ball momentum of the total change. If the learning rate rises, m' and (z - r') / eta' are scaled down
(`rescale`).

The mean of all models moves with momentum beta + mu, which must be below 1. Without gradients,
r^2 - (beta + l (1 + mu)) r + beta + mu l + mu beta (1 - l) is the characteristic polynomial of the part of x along W's
eigenvalue l. Its roots are within the unit circle if l is above -(1 + 2 beta + mu beta) / (1 + 2 mu - mu beta), which
is below -1 for beta = 0.9 and mu = 0.06.

Reference: Aketi, Hashemi and Roy 2023 (arXiv:2305.04792), as in their code with averaging rate 1.
"""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.tracking.global_update_tracking import UpdateTracking, keep_eigenvalues_above, mix_beside_
from decentral.errors import ConfigError
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer
from decentral.topology.topology import Topology


@dataclass(slots=True)
class QuasiGlobalTrackingState(State):
    momentum: Tensor  # (d,) m
    reference: Tensor  # (d,) r of the last round
    change: Tensor  # (d,) scratch: x, then z - x
    lr: float = 0.0  # eta of the last round; 0 before the first
    is_relative: bool = False  # whether `reference` is stored minus x, as it is whenever a loop may write to x


@dataclass(frozen=True, kw_only=True)
class QuasiGlobalUpdateTracking(UpdateTracking):
    """QG-GUTm (Aketi, Hashemi and Roy 2023): global update tracking with quasi-global momentum."""

    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.9
    """beta: weight of the last round's direction in a step."""
    mu: Annotated[float, Field(ge=0, lt=1)] = 0.06
    """Factor on the correction. The sum of `momentum` and `mu` must be below 1."""

    def __post_init__(self) -> None:
        if self.momentum + self.mu >= 1:
            raise ConfigError(
                f"found momentum {self.momentum:g} and mu {self.mu:g}, with which the mean of all models diverges; "
                "their sum must be below 1: lower mu"
            )

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:
        beta, mu = self.momentum, self.mu
        bound = -(1 + 2 * beta + mu * beta) / (1 + 2 * mu - mu * beta)
        return keep_eigenvalues_above(bound, graph, "QG-GUTm", f"momentum {beta:g} and mu {mu:g}")

    def init(self, x: Tensor, peer: Peer) -> QuasiGlobalTrackingState:
        local = self.local.bind(x, peer.layout)
        return QuasiGlobalTrackingState(
            x=x, local=local, momentum=buffer(x), reference=buffer(x), change=torch.empty_like(x)
        )

    async def step(self, state: QuasiGlobalTrackingState, peer: Peer) -> Tensor:
        x, m, change = state.x, state.momentum, state.change.copy_(state.x)
        await mix_beside_(x, state.reference, peer, is_relative=state.is_relative)
        state.is_relative = True
        torch.sub(x, change, out=change)
        loss, gradient = await peer.gradient(x)
        correction = state.reference
        last_lr, lr = state.lr, self.follow_rate_(state, state.local.lr, m, correction)
        state.local.decay_(gradient)
        m.mul_(self.momentum).add_(gradient).add_(change, alpha=-1 / lr)
        if last_lr:
            m.add_(correction, alpha=self.mu / last_lr)
        torch.add(x, gradient, alpha=-lr, out=state.reference).add_(change, alpha=-self.momentum)
        x.sub_(change).add_(m, alpha=-lr)
        state.reference.sub_(x)
        return loss
