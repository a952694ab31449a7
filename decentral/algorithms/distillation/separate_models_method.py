"""The base class of methods that never mix the parameters of different models."""

from dataclasses import dataclass
from typing import ClassVar

from decentral.interface.algorithm import Algorithm
from decentral.interface.guarantees import Guarantee, Limits


@dataclass(frozen=True, kw_only=True)
class SeparateModelsMethod(Algorithm):
    """A method whose nodes may have different models."""

    allows_different_models: ClassVar[bool] = True
    has_averaged_model: ClassVar[bool] = False
    takes_common_steps: ClassVar[bool] = False
    limits: ClassVar[Limits] = {Guarantee.EXTRA_GOSSIP: "may have different models at its nodes, which cannot mix"}
