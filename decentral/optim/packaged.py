"""Adds to the optimizers of the package pytorch-optimizer what they lack of torch's behavior."""

from typing import Any

from torch.optim import Optimizer

from decentral.optim.base import Group
from decentral.optim.options import BETAS, NOT_NEGATIVE, POSITIVE, check_options

_ATTRIBUTES = ("n_sma_threshold", "degenerated_to_sgd", "maximize", "foreach")


class PackagedAdam(Optimizer):
    """A base class to put before one of the package's variants of Adam."""

    def add_param_group(self, param_group: Group) -> None:
        """Add a group of parameters; raise ValueError if one of its options is invalid."""
        options = self.defaults | param_group
        check_options(options, lr=NOT_NEGATIVE, betas=BETAS, eps=POSITIVE, weight_decay=NOT_NEGATIVE)
        super().add_param_group(param_group)

    def __getstate__(self) -> dict[str, Any]:
        # The package keeps these outside of the groups, and a copy without them cannot step.
        return super().__getstate__() | {name: getattr(self, name) for name in _ATTRIBUTES}
