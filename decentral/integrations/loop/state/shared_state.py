"""The state that a node which rejoins takes from a neighbor, besides the trained parameters.

Each part is an object with `state_dict` and `load_state_dict`: the model's untrained tensors, the optimizer, and what
the script shares itself, such as a scheduler.

A node whose checkpoint is lost or older takes the same parts at the start of a job (`newest_state.py`). The trainers
also save and load their checkpoints through `divide_optimizer`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.errors import ConfigError
from decentral.runtime.handover import Stateful, pack_shared
from decentral.runtime.multirank.divided_optimizer import DividedOptimizer
from decentral.runtime.replica.flat_model import FlatModel
from decentral.runtime.shards import get_shard


@dataclass(frozen=True)
class UntrainedTensors:
    """Saves and loads a model's buffers, and those of its parameters that the nodes do not exchange, unless local."""

    model: FlatModel

    def state_dict(self) -> dict[str, Tensor]:
        module = self.model.module
        left_out = {block.name for block in self.model.layout} | self.model.local_tensors.names
        tensors = (*module.named_parameters(), *module.named_buffers())
        return {name: get_shard(tensor).detach() for name, tensor in tensors if name not in left_out}

    @torch.no_grad()
    def load_state_dict(self, state_dict: Mapping[str, Tensor]) -> None:
        for name, tensor in self.state_dict().items():
            # A buffer of another shape, such as a cache that has grown, stays as it is.
            if name in state_dict and state_dict[name].shape == tensor.shape:
                tensor.copy_(state_dict[name])


def divide_optimizer(optimizer: Optimizer, model: FlatModel) -> Stateful:
    """Return an object that saves and loads this rank's part of the optimizer's state, in plain tensors.

    That is the optimizer itself, unless the model is sharded or several ranks of the node hold the same parameters
    (`model.copies`). In those cases, the node's ranks must load their parts together.
    """
    return DividedOptimizer(optimizer, model.copies) if model.is_sharded or model.copies.size > 1 else optimizer


@dataclass(frozen=True)
class SharedOptimizer:
    """Saves and loads this rank's part of an optimizer's state, without that of the rank's local parameters."""

    optimizer: Optimizer
    model: FlatModel

    def _list_local_indices(self) -> dict[int, Tensor]:
        local_ids = set(map(id, self.model.local_tensors.parameters))
        parameters = [parameter for group in self.optimizer.param_groups for parameter in group["params"]]
        return {index: parameter for index, parameter in enumerate(parameters) if id(parameter) in local_ids}

    def state_dict(self) -> Mapping[str, Any]:
        saved = divide_optimizer(self.optimizer, self.model).state_dict()
        if not (local := self._list_local_indices()):
            return saved
        return {**saved, "state": {index: state for index, state in saved["state"].items() if index not in local}}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        local = self._list_local_indices().values()
        own = {parameter: self.optimizer.state[parameter] for parameter in local if parameter in self.optimizer.state}
        divide_optimizer(self.optimizer, self.model).load_state_dict(state_dict)
        for parameter, state in own.items():
            self.optimizer.state[parameter] = state


def check_shareable(name: str, holder: Any, x: Tensor) -> None:
    """Raise ConfigError now if the state of `holder` could not be sent later to a node that rejoins.

    Args:
        name: the name under which the state is shared.
        x: `(d,)`, the node's model, of which only the device is used.
    """
    if not isinstance(holder, Stateful):
        raise ConfigError(
            f"found a {type(holder).__name__} as the shared state `{name}`; required: an object with state_dict() and "
            "load_state_dict(), such as a scheduler"
        )
    pack_shared(name, holder, x)
