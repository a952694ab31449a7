"""In these methods, a server assigns each participating client a work item of K local steps, and waits for all results.

Node 0 keeps the model x, and is also a client like any other, so that the data and the random draws are the same as in
gossip methods. A work item takes K rounds. With S the clients that receive it, and g_i(.) client i's minibatch
gradient:

    first round     the server sends x to S;   y_i = x
    every round     y_i+ = y_i - eta g_i(y_i)
    last round      x+ = x + gamma mean_{i in S} (y_i - x)

`- eta g` represents the step of the local optimizer, whose state stays at each client. A method overrides the parts in
which it differs. A client's `state.x` is the x that it received last.
"""

from dataclasses import dataclass, replace
from typing import Annotated, Any, ClassVar, Self

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.federated.cohort import SERVER, Cohort
from decentral.config.options import Internal
from decentral.errors import ConfigError
from decentral.interface.absence import NO_LOSS
from decentral.interface.algorithm import Algorithm, RunData, State
from decentral.interface.alignment import clone_vector
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer
from decentral.topology.participation import ParticipationSchedule
from decentral.topology.topology import Topology


@dataclass(slots=True)
class ClientState(State):
    y: Tensor  # (d,) the model of local steps, to which the local optimizer is bound


@dataclass(frozen=True, kw_only=True)
class ServerMethod(Algorithm):
    """A method in rounds whose clients talk to the server alone."""

    has_server: ClassVar[bool] = True
    allows_absence: ClassVar[bool] = True
    limits: ClassVar[Limits] = {Guarantee.EXTRA_GOSSIP: "has clients that communicate only with a server"}
    centralized: ClassVar[bool] = True

    every: Annotated[int, Field(ge=1)] = 10
    """K: local steps per work item, one in each round."""
    server_lr: Annotated[float, Field(gt=0)] = 1.0
    """gamma: learning rate of the server."""
    participation: Internal[ParticipationSchedule | None] = None
    samples: Internal[tuple[int, ...]] = ()  # by node, if the method weighs them

    def adapt_topology(self, graph: Topology) -> tuple[Topology, str]:  # noqa: ARG002  experiments build the star
        raise ConfigError(
            f"{type(self).__name__} needs a server, which a training loop of your own does not have; run it from an "
            "experiment file, or use fedavg",
            ("algorithm",),
        )

    def for_topology(self, graph: Topology) -> Self:
        return replace(self, participation=graph.participation)

    def for_data(self, data: RunData, name: str) -> Self:  # noqa: ARG002
        return replace(self, samples=data.samples) if self.weighs_samples else self

    def list_limits(self) -> Limits:
        absent = {Guarantee.SIZE_AGREEMENT: "does not reach the clients that are absent"} if self.participation else {}
        return {**super().list_limits(), **absent}

    def weighted_model(self, state: ClientState, peer: Peer) -> tuple[Tensor, float]:
        return (state.x, 1.0) if peer.node == SERVER else (torch.zeros_like(state.x), 0.0)

    def init(self, x: Tensor, peer: Peer) -> ClientState:
        y = clone_vector(x, peer.layout)
        return ClientState(x, self.local.bind(y, peer.layout), y)

    async def step(self, state: ClientState, peer: Peer) -> Tensor:
        present = range(peer.nodes) if self.participation is None else self.participation.select(peer.round)
        if not present or not (peer.node == SERVER or peer.node in present):
            return NO_LOSS
        cohort = Cohort(peer.node, present if isinstance(present, range) else sorted(present), self.samples)
        if peer.round % self.every == 0:
            await self.begin_job(state, peer, cohort)
        loss = await self.take_local_step(state, peer) if cohort.is_client else NO_LOSS
        if (peer.round + 1) % self.every == 0:
            await self.end_job(state, peer, cohort)
        return loss

    async def begin_job(self, state: Any, peer: Peer, cohort: Cohort) -> None:  # noqa: ARG002
        """Bring the clients what they start from; runs at them and at the server."""
        await cohort.broadcast_((state.x,))
        state.y.copy_(state.x)

    async def take_local_step(self, state: Any, peer: Peer) -> Tensor:
        """Move a client's y; return the minibatch loss `()`."""
        loss, gradient = await peer.gradient(state.y)
        state.local.step(gradient)
        return loss

    async def end_job(self, state: Any, peer: Peer, cohort: Cohort) -> None:  # noqa: ARG002
        """Bring the server the results and update x; runs at the clients and at the server."""
        if means := await cohort.reduce((state.y - state.x,)):
            state.x.add_(means[0], alpha=self.server_lr)
