"""Wrapped models in `torch.distributed.checkpoint`: the algorithm's state travels within the optimizer's."""

import sys
import warnings
from importlib import import_module
from types import FrameType
from typing import Any, Protocol
from weakref import WeakSet

from torch import nn
from torch.optim import Optimizer

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.steps.round_progress import RoundProgress
from decentral.runtime.launch.world import World

PACKAGE = "torch.distributed.checkpoint"
KEY = "decentral_algorithm"
"""Of the algorithm's state in the first parameter group: `set_state_dict` passes on no other place."""
WRITTEN_BY_PLANNER = "written_by_planner"
"""Marks a state that went through `dcp.save`, which has written those of all other nodes too."""


class Checkpointed(Protocol):
    """A wrapped model."""

    world: World
    rounds: RoundProgress

    def state_dict(self) -> dict[str, Any]: ...
    def load_state_dict(self, saved: Any) -> None: ...
    def see_load(self, module: nn.Module | None) -> None: ...


CHECKPOINTED: WeakSet[Checkpointed] = WeakSet()
"""The wrapped models of this process."""


def extend_planners() -> None:
    """Make torch's planners keep nodes apart. The first call takes a second, if the script has not imported them."""
    import_module("decentral.integrations.loop.state.checkpoint_planners")


def is_creating_optimizer_state() -> bool:
    """Return whether `get_state_dict` or `set_state_dict` steps the optimizer only to create its state."""
    caller = _find_caller()
    return caller is not None and caller.f_code.co_name == "_init_optim_state"


def add_algorithm_state(model: Checkpointed, _: Optimizer, state: dict[str, Any]) -> None:
    """Add the algorithm's state to an optimizer's, if that is for a distributed checkpoint."""
    if (caller := _find_caller()) is None:
        return
    extend_planners()
    options = caller.f_locals.get("info")
    # A full state is one rank's for all, and a flat one is loaded without keys that the optimizer does not know.
    if not any(getattr(options, name, False) for name in ("full_state_dict", "flatten_optimizer_state_dict")):
        state["param_groups"][0][KEY] = model.state_dict()


def load_algorithm_state(model: Checkpointed, _: Optimizer, state: dict[str, Any]) -> None:
    """Take the algorithm's state out of an optimizer's that is about to be loaded, and load it."""
    first, *others = state["param_groups"]
    if (saved := first.get(KEY)) is None:
        return
    state["param_groups"] = [{key: value for key, value in first.items() if key != KEY}, *others]
    if WRITTEN_BY_PLANNER in saved:
        try:
            model.load_state_dict(saved)
        except ConfigError as error:
            warnings.warn(f"the algorithm starts anew from the loaded weights: {error}", stacklevel=find_stack_level())


def _find_caller() -> FrameType | None:
    """Return the innermost running function of torch.distributed.checkpoint."""
    frame: FrameType | None = sys._getframe(1) if PACKAGE in sys.modules else None
    while frame is not None and not frame.f_globals.get("__name__", "").startswith(PACKAGE):
        frame = frame.f_back
    return frame
