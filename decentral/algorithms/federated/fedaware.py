"""FedAWARE: the server remembers each client's direction, and steps along one that agrees with all of them.

With the symbols of `server_method`, and m_i = 0 at first:

    for i in S      m_i+ = (1 - alpha) m_i + alpha (x - y_i)
    d = the shortest vector in the convex hull of all u_i = m_i+ / ||m_i+||,     so that <d, u_i> >= ||d||^2
    x+ = x - gamma d,     or with project:      x+ = x - gamma d <d, mean_S (x - y_i)> / ||d||^2

The length of d does not depend on the learning rate, so at a learning rate near 0 the server would keep moving along
old directions. Without `project`, gamma is therefore multiplied by the mean of eta / eta_0 over the work item. Here
eta_0 is the base learning rate, before its schedule is applied, and each quotient is capped at 1. The server keeps one
vector for each client.

Reference: Zeng et al. 2023 (arXiv:2310.02702), following the authors' code, with two differences. That code begins with
a work item for all clients; here the hull covers the clients that have taken part so far. And it approximates d by
Frank-Wolfe steps; here nonnegative least squares find it exactly.
"""

from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.federated.cohort import SERVER, Cohort
from decentral.algorithms.federated.server_method import ClientState, ServerMethod
from decentral.interface.alignment import clone_vector
from decentral.interface.peer import Peer
from decentral.topology.stochastic_matrices import Floats


@dataclass(slots=True)
class FedAwareState(ClientState):
    momenta: Tensor  # (n, d) m_i at the server; empty elsewhere
    base_lr: float  # eta_0
    shortfall: float = 0.0  # sum of 1 - eta / eta_0 over the job's rounds so far


@dataclass(frozen=True, kw_only=True)
class FedAware(ServerMethod):
    """FedAWARE (Zeng et al. 2023): the server steps along the shortest weighted mean of the clients' directions."""

    alpha: Annotated[float, Field(gt=0, le=1)] = 0.5
    """Weight of a client's newest change in its direction."""
    project: bool = False
    """Whether the server steps along the projection of the clients' mean change onto its direction."""
    scheduled: bool = True
    """Whether the server's step follows the learning-rate schedule. false gives the paper's step."""

    def init(self, x: Tensor, peer: Peer) -> FedAwareState:
        y = clone_vector(x, peer.layout)
        momenta = x.new_zeros(peer.nodes if peer.node == SERVER else 0, len(x))
        local = self.local.bind(y, peer.layout)
        return FedAwareState(x, local, y, momenta, local.lr)

    async def step(self, state: Any, peer: Peer) -> Tensor:
        if peer.round % self.every == 0:
            state.shortfall = 0.0
        if state.local.lr < state.base_lr:
            state.shortfall += 1 - state.local.lr / state.base_lr
        return await super().step(state, peer)

    async def end_job(self, state: FedAwareState, peer: Peer, cohort: Cohort) -> None:  # noqa: ARG002
        changes = await cohort.gather((state.x - state.y,))
        if not changes or state.x.is_meta:
            return
        for client, (change,) in changes.items():
            state.momenta[client].lerp_(change, self.alpha)
        weights = find_shortest_mean((state.momenta @ state.momenta.T).cpu().double().numpy())
        direction = torch.from_numpy(weights).to(state.x) @ state.momenta
        if self.project:
            # If the hull contains 0, d consists of rounding errors, which must not become a step.
            length2 = direction.dot(direction).clamp_min(torch.finfo(direction.dtype).eps)
            direction.mul_(direction.dot(cohort.average(changes)[0]) / length2)
        elif self.scheduled:
            direction.mul_(1 - state.shortfall / self.every)
        state.x.add_(direction, alpha=-self.server_lr)


def find_shortest_mean(gram: Floats) -> Floats:
    """Return the weights `(n,)` of the m_i in d from their inner products `(n, n)`; NaN if these are not finite."""
    from scipy.optimize import nnls  # slow to import

    if not np.isfinite(gram).all():
        return np.full(len(gram), np.nan)
    weights, seen = np.zeros(len(gram)), np.flatnonzero(gram.diagonal())
    if len(seen):
        norms = np.sqrt(gram.diagonal()[seen])
        values, vectors = np.linalg.eigh(gram[np.ix_(seen, seen)] / np.outer(norms, norms))
        # Over z >= 0, ||U z||^2 + (1 - sum z)^2 is least at a multiple of the best point of the simplex.
        system = np.vstack([np.sqrt(values.clip(min=0))[:, None] * vectors.T, np.ones(len(seen))])
        z, _ = nnls(system, np.append(np.zeros(len(seen)), 1), maxiter=100 * len(seen))
        weights[seen] = z / z.sum() / norms
    return weights
