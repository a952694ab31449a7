"""One rank's part of an optimizer's state, so that a node's ranks send or save each number of that state once.

Training is not divided here: ranks that have the same parameters all keep the same optimizer state for them. The state
is divided only when it is saved in a checkpoint or sent to another node, such as one that rejoins the job.
`divide_optimizer` creates a `DividedOptimizer` for wrapped training loops and for experiments.
"""

from collections.abc import Mapping
from itertools import accumulate
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from decentral.runtime.handover import to_plain
from decentral.runtime.shards import get_shard, wrap_shard
from decentral.runtime.state_serialization import pack, read_bytes, unpack, write_bytes
from decentral.runtime.transport.groups.node_ranks import NodeRanks

_PLACE = "the load of an optimizer"  # names these collectives in errors


class DividedOptimizer:
    """Saves and loads an optimizer's state in parts: each rank saves the state of some parameters.

    A part has plain tensors. Of a state that is sharded, as under FSDP, it has this rank's shard.

    Args:
        ranks: the ranks of the node that have the same parameters, or the same shards of them.
    """

    def __init__(self, optimizer: Optimizer, ranks: NodeRanks) -> None:
        self._optimizer = optimizer
        self._ranks = ranks

    def _list_parameters(self) -> list[Tensor]:
        return [parameter for group in self._optimizer.param_groups for parameter in group["params"]]

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's part of the state, which shares memory with the optimizer. No other rank is waited for."""
        parameters = self._list_parameters()
        sizes = [parameter.numel() if parameter.requires_grad else 0 for parameter in parameters]
        starts = [0, *accumulate(sizes)]
        saved = self._optimizer.state_dict()
        part = {}
        for index, state in saved["state"].items():
            # The elements of all trained parameters, laid end to end, are cut into equal ranges, one for each rank. A
            # parameter's whole state goes to the rank whose range contains the parameter's middle.
            middle = starts[index] + sizes[index] // 2
            if middle * self._ranks.size // (starts[-1] + 1) == self._ranks.index:
                part[index] = {key: get_shard(value) for key, value in state.items()}
        return {**saved, "state": part}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Gather the parts of all ranks, and load the whole state. All ranks call this together, each with its part.

        The settings of the parameter groups are taken from the first rank's part.
        """
        parameters = self._list_parameters()
        own_states = [*state_dict["state"].items()]
        turns = int(self._ranks.max(_PLACE, len(own_states)))
        states = {}
        for turn in range(turns):  # one parameter of each rank at a time, to save CPU memory
            for part in self._gather(dict(own_states[turn : turn + 1])):
                for index, state in part.items():
                    states[index] = {key: _wrap_if_of_shard(value, parameters[index]) for key, value in state.items()}
        settings = self._gather({**state_dict, "state": {}})[0]
        self._optimizer.load_state_dict({**settings, "state": states})

    def _gather(self, part: Mapping[Any, Any]) -> list[Mapping[Any, Any]]:
        """Return the `part` of every rank, in the order of ranks."""
        if self._ranks.size == 1:
            return [part]
        contents = self._ranks.gather_bytes(_PLACE, write_bytes(*pack(to_plain(part), "optimizer")))
        return [unpack(*read_bytes(content), None) for content in contents]


def _wrap_if_of_shard(value: object, parameter: Tensor) -> object:
    """Distribute a state like its parameter if it has the shape of the parameter's shard, as a moment does."""
    shard = get_shard(parameter)
    if isinstance(value, Tensor) and value.dim() > 0 and value.shape == shard.shape:
        return wrap_shard(value.to(shard.device), parameter)
    return value
