"""Puts the algorithm's state into `torch.distributed.checkpoint`, within the state of the wrapped optimizer.

`WrappedModel` registers the two functions as hooks of the user's optimizer. `checkpoint_planners.py` then makes torch
write and read that state for each node.
"""

import warnings
from typing import Any

from torch.optim import Optimizer

from decentral.errors import ConfigError, find_stack_level
from decentral.integrations.loop.state.checkpoint_planners import KEY, WRITTEN_BY_PLANNER, Checkpointed, extend_planners
from decentral.patches.checkpoint_callers import has_state_dict_option, is_called_for_checkpoint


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
            warnings.warn(f"the algorithm starts anew from the loaded weights: {error}", stacklevel=find_stack_level())
