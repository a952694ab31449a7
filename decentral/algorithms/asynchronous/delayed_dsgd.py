"""Synchronous D-SGD with artificial delays, for controlled studies of the staleness in an asynchronous run.

With W the mixing matrix, eta the learning rate, g_i^k(.) node i's gradient on the minibatch of round k, tau a delay:

    of models       x_i^(k+1) = w_ii x_i^k + sum_j w_ij x_j^(k-tau) - eta g_i^k(x_i^k)
    of gradients    x_i^(k+1) = sum_j w_ij x_j^k - eta g_i^k(x_i^(k-tau))

tau is fixed, or drawn for each link (models) or node (gradients) and round from a histogram of staleness, for example
one recorded by an asynchronous run. A round k < tau uses the initial model. `- eta g` represents the step of the local
optimizer. With tau = 0 both are D-SGD in the order adapt-while-communicate, bit for bit.

On a quadratic with largest curvature L, the method with delayed gradients converges if eta L is below this threshold,
and diverges if it is above:

    eta L = 2 sin(pi / (2 (2 tau + 1)))

At the threshold, z^(tau+1) - z^tau + eta L has a root on the unit circle. Delayed models slow down gossip and do not
preserve the mean, but do not cause divergence by themselves.

With fault tolerance (`survive`), the model with which a node resumes also serves as its model for the rounds that it
missed.

References: Agarwal and Duchi 2011 (arXiv:1104.5525) and Stich and Karimireddy 2020 (arXiv:1909.05350) for delayed
gradients; Assran et al. 2019 for delayed gossip.
"""

from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from decentral.config.resolved_methods import given
from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm, State
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.seeding import build_turn_generator


@dataclass(slots=True)
class DelayedState(State):
    past: list[Tensor]  # (d,) x^k, ..., x^(k-tau), with x^k at index k mod (tau + 1)
    drift: Tensor  # (d,) scratch: the change by mixing, until the local step is taken
    next_round: int = 0  # the round after the last step


@dataclass(frozen=True, kw_only=True)
class DelayedDSGD(Algorithm):
    """Synchronous D-SGD in which the neighbors' models, or the gradients, are several rounds stale."""

    allows_robust_aggregation: ClassVar[bool] = True
    limits: ClassVar[Limits] = {Guarantee.EXTRA_GOSSIP: "keeps models of earlier rounds, which would be outdated"}
    survives: ClassVar[bool] = True

    delay: Annotated[int | None, Field(ge=0, le=1024)] = None
    """tau: delay in rounds. The default is 1, unless `histogram` is given."""
    of: Literal["models", "gradients"] = "models"
    """What is delayed: the neighbors' models, or the models at which a node computes its gradients."""
    histogram: Annotated[list[Annotated[int, Field(ge=0)]], Field(max_length=1025)] = field(default_factory=list)
    """Counts of the delays 0, 1, ..., such as a run's `staleness`, from which each round's delays are drawn."""

    def __post_init__(self) -> None:
        if self.histogram and self.delay is not None:
            raise ConfigError("found a fixed delay and a histogram of delays; omit one of them")
        if self.histogram and not sum(self.histogram):
            raise ConfigError(
                "found a histogram without any counts; required: the count of each delay, starting with delay 0"
            )

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, graph, *given(options, "delay", "of")]

    @property
    def longest_delay(self) -> int:
        """Longest possible delay."""
        if self.histogram:
            return len(self.histogram) - 1
        return 1 if self.delay is None else self.delay

    def init(self, x: Tensor, peer: Peer) -> DelayedState:
        past = [torch.zeros_like(x) for _ in range(self.longest_delay + 1)]
        return DelayedState(x=x, local=self.local.bind(x, peer.layout), past=past, drift=torch.zeros_like(x))

    async def step(self, state: DelayedState, peer: Peer) -> Tensor:
        first = max(state.next_round, peer.round - self.longest_delay) if peer.survives else peer.round
        for round in range(first, peer.round + 1):
            state.past[round % len(state.past)].copy_(state.x)
        state.next_round = peer.round + 1
        if self.of == "models":
            sent = {j: (self._past_model(state, peer, f"from {peer.node} to {j}"),) for j in peer.row().to}
            ticket = await peer.post_each(sent, like=(state.x,))
            loss, gradient = await peer.gradient(state.x)
        else:
            ticket = await peer.post((state.x,))
            loss, gradient = await peer.gradient(self._past_model(state, peer, f"at {peer.node}"))
        peer.drift(state.x, await peer.collect(ticket), out=state.drift)
        state.local.step(gradient)
        state.x.add_(state.drift)
        return loss

    def _past_model(self, state: DelayedState, peer: Peer, where: str) -> Tensor:
        """Return the node's own model of some rounds ago."""
        delay = min(self.draw_delay(peer.seed, peer.round, where), peer.round)
        return state.past[(peer.round - delay) % len(state.past)]

    def draw_delay(self, seed: int, round: int, where: str) -> int:
        """Return the delay of a round; `where` names the link or node, and seeds the draw."""
        if not self.histogram:
            return self.longest_delay
        cumulative = np.cumsum(self.histogram)
        return int(
            np.searchsorted(
                cumulative, build_turn_generator(seed, round, f"delay {where}").integers(cumulative[-1]), side="right"
            )
        )
