"""Finds lone parameters: those of a wrapped module that a rank may train, and that nodes do not exchange.

They are in no wrapped optimizer, since the script has left them out, or has unfrozen or added them after `wrap`. A step
of another optimizer on them is refused, unless the module marks them as each rank's own. That they merely require
gradients gets a warning.
"""

import warnings
from collections.abc import Iterable

from torch import Tensor, nn

from decentral.errors import ConfigError, Notice, find_stack_level
from decentral.runtime.launch.world import World

LOOK_STEPS = 32
"""Steps between two searches of the module, which find the parameters that a loop trains without an optimizer."""


class LoneParameters:
    """Watches the lone parameters of a module. All wrapped optimizers of the module share one object."""

    def __init__(self, module: nn.Module, world: World) -> None:
        self._module = module
        self._world = world
        # The parameters that are exchanged or local. FSDP puts other objects under their names during a pass, and a
        # wrapper around a layer gives them other names, so either identifies them.
        self._known: set[Tensor] = set()
        self._known_names: set[str] = set()
        self._told_names: set[str] = set()
        self._stepped_ids: set[int] = set()  # of the tensors that other optimizers have stepped
        self._steps = 0

    def add_exchanged(self, parameters: Iterable[Tensor]) -> None:
        """Note that nodes exchange these parameters."""
        named = self._name_lone(parameters)
        self._known.update(named.values())
        self._known_names.update(named)

    def add_local(self, names: Iterable[str]) -> None:
        """Note that the script has marked the parameters of these names as each rank's own."""
        self._known_names.update(names)

    def see_wrapped_step(self) -> None:
        """Warn of lone parameters that require gradients, at the first step and then from time to time."""
        is_due = self._steps % LOOK_STEPS == 0
        self._steps += 1
        if not is_due or self._world.job.size == 1:
            return
        lone = self._name_lone(parameter for parameter in self._module.parameters() if parameter.requires_grad)
        names = [name for name in lone if name not in self._told_names]
        self._told_names.update(names)
        if names and self._world.speaks_for_job:
            warnings.warn(
                f"nodes do not exchange {len(names)} of the model's parameters, which require gradients but are not in "
                f"its optimizer: {_abridge(names)}",
                Notice,
                stacklevel=find_stack_level(),
            )

    def see_other_step(self, parameters: Iterable[Tensor], optimizer_name: str) -> None:
        """Raise ConfigError if an optimizer that is about to step has lone parameters with gradients."""
        if self._world.job.size == 1:
            return
        new = [tensor for tensor in parameters if id(tensor) not in self._stepped_ids and tensor.grad is not None]
        if new and (names := [*self._name_lone(new)]):
            raise ConfigError(
                f"found a step of another optimizer, {optimizer_name}, on parameters that nodes do not exchange, so "
                f"that each would train its own: {_abridge(names)}; wrap that optimizer too, or before decentral.wrap "
                "name them in model._ddp_params_and_buffers_to_ignore"
            )
        self._stepped_ids.update(map(id, new))

    def _name_lone(self, parameters: Iterable[Tensor]) -> dict[str, Tensor]:
        """Return by name those of the parameters that are the module's, and neither exchanged nor local."""
        candidates = set(parameters) - self._known
        return {
            name: parameter
            for name, parameter in self._module.named_parameters()
            if parameter in candidates and name not in self._known_names
        }


def _abridge(names: list[str]) -> str:
    return ", ".join(names if len(names) <= 3 else [*names[:3], "..."])
