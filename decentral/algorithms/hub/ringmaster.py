"""Ringmaster ASGD: asynchronous SGD at a parameter server that drops every gradient whose delay has reached R.

    tau_k < R      x_{k+1} = x_k - eta g(x_{k-tau_k})
    else           the gradient is dropped, k stays, and its node restarts at x_k

R = 1 is SGD at the fastest node; R above every delay is `async-sgd` with the constant rule, bit for bit. The best R is
of the order of sigma^2 / eps, the variance of gradients over the target squared norm of the mean gradient; then even
methods that know every node's speed are not faster by an order of magnitude. In the paper's second version a
computation stops when its delay reaches R; here it runs to completion, and its gradient is dropped.

As in the paper, a node's loss counts by its share of the gradients that are applied. So with non-IID data, the model is
biased toward fast nodes.

Note: A node whose delay is always `drop_after` or more does not count at all.

Reference: Maranjyan, Tyurin and Richtarik 2025 (arXiv:2501.16168).
"""

from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import Field

from decentral.algorithms.hub.async_sgd import AsyncSGD
from decentral.algorithms.hub.hub_method import HubState, Result
from decentral.config.options import Internal
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class Ringmaster(AsyncSGD):
    """Ringmaster ASGD (Maranjyan et al. 2025): asynchronous SGD at a parameter server that drops stale gradients."""

    rule: Internal[Literal["constant"]] = "constant"
    max_delay: Internal[int | None] = None
    drop_after: Annotated[int, Field(ge=1)]
    """R: gradients with this delay or more are dropped."""

    def describe_speed_bias(self) -> str:
        return f"drop_after: {self.drop_after}, by which stale gradients are dropped"

    def apply_results(self, state: HubState, results: list[Result], peer: Peer) -> None:
        [result] = results
        if result.delay(state) < self.drop_after:
            super().apply_results(state, results, peer)
