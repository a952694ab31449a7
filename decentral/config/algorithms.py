"""The sections `optimizer:` and `algorithm:`: the local optimizer of every node, and the method over the graph."""

from typing import TYPE_CHECKING, Annotated, Any, Self, Union

from pydantic import Discriminator, Field, Tag, field_validator

from decentral.config.batch_sizes import BatchScaling
from decentral.config.options import MethodSection, Registered, method_section
from decentral.config.rates import Constant, LearningRate
from decentral.config.registry import METHODS, MIXERS
from decentral.config.section import OWN_CODE, CodeShorthand, NameShorthand, OpenSection, OwnCode, get_tag
from decentral.synonyms import SHORT_OPTIMIZERS

SGD_RATE = 0.1
"""Default learning rate of SGD, since models hardly learn at torch's 0.001."""


class Optimizer(OpenSection):
    """The local optimizer of every node: any PyTorch optimizer, by name or import path. Other keys are its options."""

    name: str = Field("torch.optim.SGD", pattern=r"^[A-Za-z_][\w.]*\.[A-Za-z_]\w*$")
    """Import path, or a short name such as sgd, adamw or muon."""
    lr: float = Field(SGD_RATE, gt=0)
    """Learning rate. The default 0.1 is for SGD; other optimizers have their own, such as 0.001 for adamw and for
    methods with built-in Adam steps."""
    schedule: LearningRate = Constant()
    """Learning-rate schedule."""
    batch_scaling: Annotated[BatchScaling, NameShorthand] | None = None
    """Rule that scales the learning rate with the batch size."""

    @field_validator("name", mode="before")
    @classmethod
    def _expand_short_name(cls, name: Any) -> Any:
        return SHORT_OPTIMIZERS.get(name, name) if isinstance(name, str) else name

    @property
    def has_given_rate(self) -> bool:
        """Whether `lr` is given, and not a default."""
        return "lr" in self.model_fields_set

    def as_predating_checks(self) -> Self:
        return self if self.has_given_rate else self.model_copy(update={"lr": SGD_RATE})


CONTROL = "consensus-control"
"""The method that wraps another one; it cannot wrap itself."""


def _one_of(names: list[str]) -> Any:
    registered = [Annotated[MethodSection, Registered(name, method_section), Tag(name)] for name in names]
    return Annotated[Union[(*registered, Annotated[OwnCode, Tag(OWN_CODE)])], Discriminator(get_tag), NameShorthand]


if TYPE_CHECKING:
    Algorithm = MethodSection | OwnCode
    Controllable = Algorithm
    Protectable = Algorithm
    Mixer = Algorithm
else:
    Algorithm = _one_of([*METHODS])
    Controllable = _one_of([name for name in METHODS if name != CONTROL])
    Protectable = _one_of([name for name in METHODS if name not in (CONTROL, "robust")])
    Mixer = Annotated[_one_of([*MIXERS]), CodeShorthand]
