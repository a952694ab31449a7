"""One rank's part of an optimizer's state, so that a node's ranks send or save each number of that state once."""

from collections.abc import Mapping
from itertools import accumulate
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from decentral.runtime.handover import to_plain
from decentral.runtime.shards import get_shard, wrap_shard
from decentral.runtime.state_serialization import pack, read_bytes, unpack, write_bytes
from decentral.runtime.transport.groups.node_ranks import NodeRanks

_PLACE = "the load of an optimizer"


class DividedOptimizer:
    """The state dict of an optimizer, with plain tensors, and with the state of only some of its parameters.

    Args:
        ranks: those that have the same parameters, or the same shards of them. Each is in charge of some parameters.
    """

    def __init__(self, optimizer: Optimizer, ranks: NodeRanks) -> None:
        self._optimizer = optimizer
        self._ranks = ranks

    def _list_parameters(self) -> list[Tensor]:
        return [parameter for group in self._optimizer.param_groups for parameter in group["params"]]

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's part, which shares memory with the optimizer; it waits for no other rank."""
        sizes = [parameter.numel() * parameter.requires_grad for parameter in self._list_parameters()]
        starts = [0, *accumulate(sizes)]
        saved = self._optimizer.state_dict()
        own = {
            index: {key: get_shard(value) for key, value in state.items()}
            for index, state in saved["state"].items()
            if (starts[index] + sizes[index] // 2) * self._ranks.size // (starts[-1] + 1) == self._ranks.index
        }
        return {**saved, "state": own}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Load the parts of all ranks, which call this together; the settings of the groups are the first rank's."""
        parameters = self._list_parameters()
        own = [*state_dict["state"].items()]
        states = {}
        for turn in range(int(self._ranks.max(_PLACE, len(own)))):  # one parameter of each rank, to save main memory
            for part in self._gather(dict(own[turn : turn + 1])):
                for index, state in part.items():
                    states[index] = {key: _wrap_if_of_shard(value, parameters[index]) for key, value in state.items()}
        self._optimizer.load_state_dict({**self._gather({**state_dict, "state": {}})[0], "state": states})

    def _gather(self, own: Mapping[Any, Any]) -> list[Mapping[Any, Any]]:
        if self._ranks.size == 1:
            return [own]
        contents = self._ranks.gather_bytes(_PLACE, write_bytes(*pack(to_plain(own), "optimizer")))
        return [unpack(*read_bytes(content), None) for content in contents]


def _wrap_if_of_shard(value: object, parameter: Tensor) -> object:
    """Return a shard's state, such as a moment, as a tensor that is distributed like its parameter."""
    shard = get_shard(parameter)
    is_of_shard = isinstance(value, Tensor) and value.dim() > 0 and value.shape == shard.shape
    return wrap_shard(value.to(shard.device), parameter) if isinstance(value, Tensor) and is_of_shard else value
