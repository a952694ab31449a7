"""Puts the algorithm's state into `torch.distributed.checkpoint`, within the state of the wrapped optimizer.

Hooks of the user's optimizer add that state and take it out again. `checkpoint_planners.py` then makes torch write and
read it for each node.
"""

import warnings
from functools import partial
from typing import Any

from torch.optim import Optimizer

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.state.checkpoint_planners import (
    CHECKPOINTED,
    KEY,
    WRITTEN_BY_PLANNER,
    Checkpointed,
    extend_planners,
)
from decentral.patches.checkpoint_callers import (
    has_state_dict_option,
    is_called_for_checkpoint,
    is_checkpoint_package_imported,
)


class CheckpointHooks:
    """Lets distributed checkpoints hold the algorithm's state of a model, until `remove` is called."""

    def __init__(self, model: Checkpointed, optimizer: Optimizer) -> None:
        self._model = model
        self._handles = [
            optimizer.register_state_dict_post_hook(partial(add_algorithm_state, model)),
            optimizer.register_load_state_dict_pre_hook(partial(load_algorithm_state, model)),
        ]
        CHECKPOINTED.add(model)
        if is_checkpoint_package_imported():
            extend_planners()

    def remove(self) -> None:
        """Remove the hooks from the optimizer."""
        for handle in self._handles:
            handle.remove()
        CHECKPOINTED.discard(self._model)


def add_algorithm_state(model: Checkpointed, _: Optimizer, state: dict[str, Any]) -> None:
    """Add the algorithm's state to an optimizer's state dict, if a distributed checkpoint has asked for the dict."""
    if not is_called_for_checkpoint():
        return
    extend_planners()
    # A full state is one rank's for all, and a flat one is loaded without keys that the optimizer does not know.
    if has_state_dict_option("full_state_dict") or has_state_dict_option("flatten_optimizer_state_dict"):
        return
    state["param_groups"][0][KEY] = model.state_dict()


def load_algorithm_state(model: Checkpointed, _: Optimizer, state: dict[str, Any]) -> None:
    """Take the algorithm's state out of an optimizer's state dict that is about to be loaded, and load it."""
    first, *others = state["param_groups"]
    if (saved := first.get(KEY)) is None:
        return
    state["param_groups"] = [{key: value for key, value in first.items() if key != KEY}, *others]
    if WRITTEN_BY_PLANNER in saved:
        try:
            model.load_state_dict(saved)
        except ConfigError as error:
            warnings.warn(f"the algorithm restarts from the loaded weights: {error}", stacklevel=find_stack_level())
