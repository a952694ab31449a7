"""FedFix: a parameter server applies all new results at fixed times, with weights that make the update unbiased.

The server updates its model x at the times D, 2 D, 3 D, ... With p_i the importance of node i, and Delta_i the change
that tau local steps make to the model sent to node i at update k_i:

    x+ = x + sum_i d_i Delta_i    over the results since update k - 1

    unbiased     d_i = (k - k_i) p_i, which is ceil(tau_i / D) p_i if node i's work items take tau_i seconds
    identical    d_i = p_i

A node whose result was used receives the new x. So node i takes part in every ceil(tau_i / D)-th update, and these
weights give it p_i per update on average: the fixed point is that of sum_i p_i f_i, however fast nodes are. With
identical weights it is that of sum_i (p_i / ceil(tau_i / D)) f_i, biased toward fast nodes. Here tau_i is the time that
each work item took. Staleness is k - k_i - 1, the number of updates in between.

After a pause of a node or of the server, k - k_i would multiply one old change many times over. So if k - k_i exceeds
`max_slowdown` times its smallest value so far, that smallest value is used instead. A node's first work item includes
the start-up of its process. So if it spans more than `max_slowdown` updates, it does not count toward the smallest
value, which is 1 until another work item sets it.

Reference: Fraboni, Vidal, Kameni and Lorenzi 2023 (JMLR, arXiv:2206.10189).
"""

from dataclasses import dataclass, field, fields
from math import ceil
from typing import Annotated, Literal, Self

from pydantic import Field
from torch import Tensor

from decentral.algorithms.hub.federated_job import FederatedMethod
from decentral.algorithms.hub.hub_method import HubState, Result
from decentral.config.options import Internal
from decentral.errors import ConfigError
from decentral.interface.peer import Message, Peer
from decentral.topology.topology import Topology

STEP_TOLERANCE = 1e-9
"""In units of updates: a result that arrives exactly at the time of an update is part of it."""


@dataclass(slots=True)
class TimedState(HubState):
    next_step: int  # k of the update that will use the held results
    is_time: bool  # whether that update is due
    quickest: int = 0  # least k - k_i so far; 0 while there is none


@dataclass(frozen=True, kw_only=True)
class FedFix(FederatedMethod):
    """FedFix (Fraboni et al. 2023): a parameter server updates at fixed times, unbiased at any speeds of the nodes."""

    every_s: Annotated[float, Field(gt=0)]
    """D: seconds between updates of the server's model."""
    max_delay: Internal[int | None] = None
    weights: Literal["unbiased", "identical"] = "unbiased"
    """Factor on a node's change. `unbiased`: the number of updates since the node received its model. `identical`: 1,
    which favors fast nodes."""
    importance: list[Annotated[float, Field(gt=0)]] = field(default_factory=list)
    """p_i of nodes 1, 2, ..., up to a common factor. By default all are equal."""

    def describe_speed_bias(self) -> str:
        return "weights: identical" if self.weights == "identical" else ""

    def for_topology(self, graph: Topology) -> Self:
        if self.importance and len(self.importance) != graph.nodes - 1:
            raise ConfigError(
                f"found {len(self.importance)} values in `importance`; required: one for each of the "
                f"{graph.nodes - 1} nodes 1, 2, ..., since node 0 is the parameter server"
            )
        return super().for_topology(graph)

    def init(self, x: Tensor, peer: Peer) -> TimedState:
        plain = super().init(x, peer)
        return TimedState(
            **{each.name: getattr(plain, each.name) for each in fields(plain)}, next_step=0, is_time=False
        )

    async def receive_next(self, state: HubState, peer: Peer) -> Message | None:
        assert isinstance(state, TimedState)
        kinds, is_first = state.kinds(), not state.held
        step_s = state.next_step * self.every_s
        message = await (peer.receive(kinds) if is_first else peer.receive_until(step_s, kinds))
        now_s = await peer.now()
        if is_first:
            state.next_step = max(ceil(now_s / self.every_s - STEP_TOLERANCE), state.changes + 1)
        state.is_time = message is None or (not is_first and now_s > step_s)
        return message

    def select_results(self, state: HubState) -> list[Result]:
        assert isinstance(state, TimedState)
        return sorted(state.held, key=lambda result: result.node) if state.is_time else []

    def apply_results(self, state: HubState, results: list[Result], peer: Peer) -> None:
        assert isinstance(state, TimedState)
        importance = self.importance or [1.0] * (peer.nodes - 1)
        state.changes = state.next_step
        for result in results:
            weight = importance[result.node - 1] / sum(importance)
            steps = result.delay(state)
            state.record_staleness(steps - 1)
            if result.job.changes or steps <= self.slowdown_limit:
                state.quickest = min(steps, state.quickest or steps)
            if self.assign == "ready" and steps > self.slowdown_limit * (state.quickest or 1):
                steps = state.quickest or 1
            state.x.add_(result.vector, alpha=weight * (steps if self.weights == "unbiased" else 1))
