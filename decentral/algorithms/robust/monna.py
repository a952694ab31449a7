"""MoNNA: local momentum, which brings honest models close to each other, and nearest-neighbor averaging.

With eta the learning rate and g_i node i's minibatch gradient at x_i, weight decay included:

    m_i+ = beta m_i + (1 - beta) g_i                          m = 0 before the first round, without bias correction
    y_i  = x_i - eta m_i+
    x_i+ = the mean of y_i and its neighbors' y_j, without the f that are farthest from y_i

In the authors' setting, all nodes are linked, wait for n - f vectors and average n - 2f. Rounds are synchronous here,
so a node has the vectors of all its neighbors, on any graph that is dense enough.

Reference: Farhadkhani, Guerraoui, Gupta, Hoang, Pinot and Stephan 2023, as in the authors' code.
"""

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

from pydantic import Field
from torch import Tensor

from decentral.algorithms.robust.aggregation import NearestNeighbors
from decentral.algorithms.robust.robust_method import RobustMethod
from decentral.interface.algorithm import State, buffer
from decentral.interface.peer import Peer


@dataclass(slots=True)
class MoNNAState(State):
    momentum: Tensor  # (d,) m


@dataclass(frozen=True, kw_only=True)
class MoNNA(RobustMethod):
    """MoNNA (Farhadkhani et al. 2023): local momentum and nearest-neighbor averaging, against Byzantine neighbors."""

    replaces_optimizer: ClassVar[bool] = True

    f: Annotated[int, Field(ge=0)] = 1
    """Number of Byzantine neighbors per node that the method tolerates."""
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.99
    """beta: decay of the mean of gradients; steps reach their full length after about 1 / (1 - beta) rounds."""

    @classmethod
    def label(cls, options: Any, graph: str) -> list[str]:
        return [options.name, graph, f"under {options.attack.name}" if options.attack else ""]

    @property
    def rule(self) -> NearestNeighbors:
        return NearestNeighbors(name="nearest-neighbors", f=self.f)

    def init(self, x: Tensor, peer: Peer) -> MoNNAState:
        return MoNNAState(x=x, local=self.local.bind(x, peer.layout), momentum=buffer(x))

    async def step(self, state: MoNNAState, peer: Peer) -> Tensor:
        peer = self.protect(peer)
        loss, gradient = await peer.gradient(state.x)
        state.momentum.mul_(self.momentum).add_(state.local.decay_(gradient), alpha=1 - self.momentum)
        await peer.mix_(state.x.add_(state.momentum, alpha=-state.local.lr))
        return loss
