"""Warns of lone parameters: those of a wrapped module that a rank may train, and that nodes do not exchange.

They are in no wrapped optimizer, since the script has left them out, or has unfrozen or added them after `wrap`. That
may be intended, as for a head that stays each node's own, so it is not refused.
"""

import warnings
from collections.abc import Iterable

from torch import Tensor, nn

from decentral.errors import Notice, find_stack_level
from decentral.runtime.launch.world import World

LOOK_STEPS = 32
"""Steps between two searches of the module, which find the parameters that a loop trains without an optimizer."""


class LoneParameters:
    """Warns once of each lone parameter of a module. All wrapped optimizers of the module share one object."""

    def __init__(self, module: nn.Module, world: World) -> None:
        self._module = module
        self._world = world
        # The parameters that need no further warning. FSDP puts other objects under their names during a pass, and a
        # wrapper around a layer gives them other names, so either identifies them.
        self._known: set[Tensor] = set()
        self._known_names: set[str] = set()
        self._stepped_ids: set[int] = set()  # of the tensors that other optimizers have stepped
        self._steps = 0

    def add_exchanged(self, parameters: Iterable[Tensor]) -> None:
        """Note that nodes exchange these parameters."""
        self._take_unknown(parameters)

    def add_local(self, names: Iterable[str]) -> None:
        """Note that the script has marked the parameters of these names as each rank's own."""
        self._known_names.update(names)

    def see_wrapped_step(self) -> None:
        """Warn of lone parameters that require gradients, at the first step and then from time to time."""
        is_due = self._steps % LOOK_STEPS == 0
        self._steps += 1
        if not is_due or self._world.job.size == 1:
            return
        names = self._take_unknown(parameter for parameter in self._module.parameters() if parameter.requires_grad)
        if names and self._world.speaks_for_job:
            warnings.warn(
                f"nodes do not exchange {len(names)} of the model's parameters, which require gradients but are not in "
                f"its optimizer: {_abridge(names)}",
                Notice,
                stacklevel=find_stack_level(),
            )

    def see_other_step(self, parameters: Iterable[Tensor], optimizer_name: str) -> None:
        """Warn if the parameters of an optimizer that is about to step include lone ones with gradients."""
        if not self._steps or self._world.job.size == 1:  # the first wrapped step will name them
            return
        new = [tensor for tensor in parameters if id(tensor) not in self._stepped_ids and tensor.grad is not None]
        self._stepped_ids.update(map(id, new))
        if new and (names := self._take_unknown(new)):
            warnings.warn(
                f"another optimizer, {optimizer_name}, trains {len(names)} parameters that were added or unfrozen "
                f"after decentral.wrap, such as {names[0]}, and that nodes do not exchange; wrap it too: "
                "decentral.wrap(model, optimizer)",
                stacklevel=find_stack_level(),
            )

    def _take_unknown(self, parameters: Iterable[Tensor]) -> list[str]:
        """Return the names of those of the parameters that are the module's and unknown, and make them known."""
        candidates = set(parameters) - self._known
        unknown = {
            name: parameter
            for name, parameter in self._module.named_parameters()
            if parameter in candidates and name not in self._known_names
        }
        self._known.update(unknown.values())
        self._known_names.update(unknown)
        return list(unknown)


def _abridge(names: list[str]) -> str:
    return ", ".join(names if len(names) <= 3 else [*names[:3], "..."])
