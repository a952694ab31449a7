"""FedBuff: a parameter server buffers the results of K work items, then steps along their mean; no node waits.

With x the server's model, Delta_j the change that tau local steps make to a model sent to a node, s_j the number of
updates of x since that model was sent:

    x+ = x + gamma (1/K) sum_j w(s_j) Delta_j     over the K results,     w(s) = (1 + s)^-1/2, or 1

A node receives the current x at once, even if an update is about to happen. All results that have arrived when the
server reads its messages count, so there may be more than K; K is then their number. With K equal to the number of
workers, equally fast nodes and gamma = 1 this is `fedavg`. With `max_delay` the server postpones its update for as long
as the update would make an outstanding work item exceed that delay.

As in the paper, a node's loss counts by the sum of its results' w. With `assign: ready`, fast nodes return more
results, and w weights theirs higher. With non-IID data, both bias the model toward fast nodes.

Reference: Nguyen et al. 2022 (arXiv:2106.06639), Algorithm 1; facebookresearch/FLSim for w, which FLSim divides by the
w of the mean delay.
"""

from dataclasses import dataclass
from typing import Annotated, ClassVar

from pydantic import Field

from decentral.algorithms.hub.federated_job import FederatedMethod
from decentral.algorithms.hub.hub_method import HubState, Result
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class FedBuff(FederatedMethod):
    """FedBuff (Nguyen et al. 2022): a parameter server takes one step along the mean change of every K work items."""

    batches_results: ClassVar[bool] = True

    buffer: Annotated[int, Field(ge=1)] = 10
    """K: number of results per update."""
    server_lr: Annotated[float, Field(gt=0)] = 1.0
    """gamma: learning rate of the server, which scales the mean change."""
    discount: bool = True
    """Whether a change with staleness s gets the weight (1+s)^-1/2."""

    def describe_speed_bias(self) -> str:
        return super().describe_speed_bias() or (
            "discount: true, by which stale changes count less" if self.discount else ""
        )

    def select_results(self, state: HubState) -> list[Result]:
        if len(state.held) < self.buffer:
            return []
        fits = self.max_delay is None or all(
            state.changes + 1 - version <= self.max_delay for version in state.outstanding_versions()
        )
        return sorted(state.held, key=lambda result: result.node) if fits else []

    def apply_results(self, state: HubState, results: list[Result], peer: Peer) -> None:  # noqa: ARG002
        for result in results:
            delay = result.delay(state)
            state.record_staleness(delay)
            weight = (1 + delay) ** -0.5 if self.discount else 1.0
            state.x.add_(result.vector, alpha=self.server_lr * weight / len(results))
        state.changes += 1
