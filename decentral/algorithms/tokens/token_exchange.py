"""Token exchange: K walking models and the nodes' dual sums pull each other; exact with non-IID data.

With z_i node i's model (state.x), x_i its dual sum, g_i its last gradient, t_k token k's model, eta the learning rate:

    node i computes       z+ = (1 - rho) z_i + rho x_i
                          x+ = x_i - eta (grad f_i(z+) - g_i) + (1 + K / n) (z+ - z_i);      g_i+ = grad f_i(z+)
    token k visits i      d = x_i - t_k;      x_i+ = x_i - c d;      t_k+ = t_k + c d

All of z, x and t start from the same model, and all g from 0. Both kinds of event preserve

    sum_i [x_i + eta g_i - (1 + K / n) z_i] + sum_k t_k = 0,

with the eta of each g_i's own round, so the gradients sum to 0 once all agree, even after the learning rate changes.
The method converges linearly if each f_i is strongly convex with a constant of at least (1 + K / n) / eta, and rho is
at most 1 / (2 + eta L) for smoothness L; the noise of minibatches is scaled by eta. In the first round every node
computes once. In the paper one random event happens at a time, an exchange with probability p. Here each token makes
all visits of a round, and exchanges once every `gap` visits. Before that, each node computes a random number of
gradients, on average tokens * visits / gap * (1 - p) / (p n). If a node dies in a fault-tolerant job, its part of the
sum is missing from then on.

Reference: Hendrikx 2023, "A principled framework for the design and analysis of token algorithms" (arXiv:2205.15015),
with sigma = 1 / eta; `gap` above 1 is the paper's variant in which the walk mixes before each exchange. Its
variance-reduced variant needs gradients of chosen samples, which a minibatch method does not have.
"""

from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Self

import networkx as nx
import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.tokens.token import Token
from decentral.algorithms.tokens.token_method import TokenMethod
from decentral.algorithms.tokens.token_round import TokenState
from decentral.errors import ConfigError
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.seeding import derive_seed
from decentral.topology.topology import Topology
from decentral.topology.walks.walk_steps import draw_uniform


@dataclass(slots=True)
class ExchangeState(TokenState):
    dual: Tensor  # (d,) x_i
    gradient: Tensor  # (d,) g_i
    loss: Tensor  # () of the last gradient
    lr: float | None = field(default=None, kw_only=True)  # eta of the last gradient
    is_back: bool = field(default=False, kw_only=True)  # whether g_i is unknown, but has been subtracted


@dataclass(frozen=True, kw_only=True)
class TokenExchange(TokenMethod):
    """Token exchange (Hendrikx 2023): tokens exchange with the nodes' dual sums; exact with non-IID data.

    The learning rate is 1 / sigma: each loss, weight decay included, must have curvature of (1 + tokens / nodes) sigma.
    """

    needs_common_init: ClassVar[bool] = True
    limits: ClassVar[Limits] = {**TokenMethod.limits, Guarantee.OWN_RATES: "needs the same learning rate at all nodes"}
    model_walks: ClassVar[bool] = False

    rho: Annotated[float, Field(gt=0, le=1)] = 0.05
    """How far a node's model moves to its dual sum before each gradient; at most 1 / (2 + lr * smoothness)."""
    pull: Annotated[float, Field(gt=0, lt=1)] = 0.5
    """c: how far an exchange moves the node's dual sum and the token toward each other."""
    exchange_share: Annotated[float, Field(gt=0, lt=1)] = 0.5
    """p: fraction of all events that are exchanges. The other events are gradients at randomly chosen nodes."""
    gap: Annotated[int, Field(ge=1)] = 1
    """Visits of a token per exchange. Above 1, the token hops several times between two exchanges."""

    def for_topology(self, graph: Topology) -> Self:
        prepared = super().for_topology(graph)
        assert prepared.chain is not None
        if self.gap > 1 and self.kernel == "non-backtracking":
            raise ConfigError(f"gap is {self.gap}, and kernel {self.kernel} may walk in circles; use another kernel")
        may_stay = prepared.chain.turns is not None or bool((prepared.chain.log_rates < 0).any())
        if self.gap % 2 == 0 and not may_stay and nx.is_bipartite(graph.graph):
            raise ConfigError(
                f"gap is {self.gap}, and this walk on {graph.name} returns to a node only after an even number of "
                "hops, so a token would exchange with only half of the nodes; use an odd gap"
            )
        return prepared

    def init(self, x: Tensor, peer: Peer) -> ExchangeState:
        dual, gradient, loss = x.clone(), torch.zeros_like(x), torch.zeros((), device="cpu")
        return ExchangeState(**self.build_state_fields(x, peer), dual=dual, gradient=gradient, loss=loss)

    def come_back(self, state: Any, peer: Peer) -> None:
        """Stand in for the state that was lost, whose gradient is still in the sums of all others."""
        super().come_back(state, peer)
        state.dual.copy_(state.x)
        state.is_back = True

    async def step(self, state: Any, peer: Peer) -> Tensor:
        for _ in range(self.count_gradients(peer.node, peer.round, peer)):
            await self._compute_gradient(state, peer)
        await super().step(state, peer)
        loss: Tensor = state.loss
        return loss.clone()

    def count_gradients(self, node: int, round: int, peer: Peer) -> int:
        """Return how many gradients a node computes in a round, the same in every driver."""
        if round == 0:
            return 1
        p = self.exchange_share
        expected = self.tokens * self.visits / self.gap * (1 - p) / (p * peer.nodes)
        return int(expected + draw_uniform(np.uint64(derive_seed(peer.seed, node, "computes")), round))

    async def _compute_gradient(self, state: ExchangeState, peer: Peer) -> None:
        change = (state.dual - state.x).mul_(self.rho)
        state.x.add_(change)
        loss, gradient = await peer.gradient(state.x)
        new_gradient = state.local.decay_(gradient)
        if state.is_back:
            state.gradient.copy_(new_gradient)
            state.is_back = False
        state.dual.add_(change, alpha=1 + self.tokens / peer.nodes)
        lr = state.local.lr
        state.dual.sub_(new_gradient - state.gradient, alpha=lr)
        if state.lr is not None and state.lr != lr:  # the old gradient leaves with the rate with which it came
            state.dual.sub_(state.gradient, alpha=lr - state.lr)
        state.lr = lr
        state.gradient.copy_(new_gradient)
        state.loss = loss.clone()

    async def visit(self, state: Any, token: Token, peer: Peer) -> Tensor:  # noqa: ARG002
        if (token.visit + 1) % self.gap == 0:
            drift = (state.dual - token.x).mul_(self.pull)
            state.dual.sub_(drift)
            token.x.add_(drift)
        return torch.zeros((), device="cpu")
