"""The method of an ordinary PyTorch loop, in which the optimizer steps the module's own parameters."""

from dataclasses import dataclass, field
from typing import ClassVar

from torch import Tensor

from decentral.interface.algorithm import Algorithm, State
from decentral.interface.peer import Gradient, Peer


@dataclass(slots=True)
class PlainState(State):
    gradients: list[Tensor] = field(default_factory=list)  # by parameter, of minibatches that await their step


@dataclass(frozen=True, kw_only=True)
class PlainStep(Algorithm):
    """Asks for one gradient in each round, and sends no messages. Its `DDPNode` steps the optimizer.

    This is the method `none` of `decentral.wrap`, and the base class of `DDP`.
    """

    centralized: ClassVar[bool] = True

    def init(self, x: Tensor, peer: Peer) -> PlainState:
        return PlainState(x=x, local=self.local.bind(x, peer.layout))

    async def step(self, state: PlainState, peer: Peer) -> Tensor:  # noqa: ARG002
        return (await Gradient(state.x)).loss
