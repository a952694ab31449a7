"""Jobs of several local steps, as in federated learning."""

from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from decentral.algorithms.hub.hub_method import HubMethod, HubState
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class FederatedMethod(HubMethod):
    """A hub method whose nodes take local steps with the local optimizer, each with its own buffers."""

    every: Annotated[int, Field(ge=1)] = 10
    """tau: local steps per work item."""

    async def run_job_step(self, state: HubState, peer: Peer) -> tuple[Tensor, Tensor | None]:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(self.adjust_gradient(gradient, state))
        return loss, self.compute_result(state) if state.done + 1 == self.every else None

    def adjust_gradient(self, gradient: Tensor, state: HubState) -> Tensor:  # noqa: ARG002
        """Return the direction `(d,)` of a local step; it may overwrite the gradient."""
        return gradient

    def compute_result(self, state: HubState) -> Tensor:
        """Return what a node sends back: the change of its model since the job began."""
        return torch.sub(state.x, state.start)
