"""Training without communication: what a node reaches by itself.

With eta the learning rate and g_i(.) node i's minibatch gradient:

    x_i+ = x_i - eta g_i(x_i)

`- eta g` represents the step of the local optimizer.
"""

from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from decentral.algorithms.distillation.separate_models_method import SeparateModelsMethod
from decentral.interface.algorithm import State
from decentral.interface.guarantees import Guarantee, Limits
from decentral.interface.peer import Peer


@dataclass(frozen=True, kw_only=True)
class Alone(SeparateModelsMethod):
    """Baseline: every node trains its own model on its own samples, and sends nothing."""

    needs_equal_models: ClassVar[bool] = False
    communicates: ClassVar[bool] = False
    limits: ClassVar[Limits] = {**SeparateModelsMethod.limits, Guarantee.SIZE_AGREEMENT: "sends no messages"}
    centralized: ClassVar[bool] = True  # it has no topology

    async def step(self, state: State, peer: Peer) -> Tensor:
        loss, gradient = await peer.gradient(state.x)
        state.local.step(gradient)
        return loss
