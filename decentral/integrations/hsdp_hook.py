"""One call for a model under FSDP2's hybrid sharding (HSDP): its replicas average gradients along spanning trees.

FSDP reduce-scatters a module's gradients within a replica, and hands this rank's shards to a custom all-reduce as one
vector. That is a bucket of the tree all-reduce, whose nodes are the ranks that hold the same shards.
"""

import json
from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decentral.compression.trees.bit_choice import BitSetting
from decentral.compression.trees.matrix import Matrix
from decentral.errors import ConfigError, MissingEnvironmentError
from decentral.integrations.mistakes import entry_point
from decentral.integrations.tree_hook import TreeState
from decentral.patches.backward_pass import call_after_backward, is_in_backward
from decentral.patches.fsdp_internals import ParameterGroup, ReducedShard, list_parameter_groups, list_reduced_shards
from decentral.patches.lazy_dynamo import exclude_from_compilation
from decentral.runtime.shards import count_parts, is_sharded
from decentral.runtime.trees.average import TreeAverage, refuse_graph_capture


@entry_point()
def register_hsdp_hook(model: nn.Module, topology: Any = "complete", bits: BitSetting = 4) -> TreeState:
    """Let the replicas of a model under HSDP average their gradients as `tree_hook` does. It needs torch 2.16.

    Call it on all ranks, after `fully_shard` with a mesh of the dimensions (replicate, shard). Each replica is one node
    of the graph; FSDP's collectives within it do not change.

    Args:
        model: whose modules `fully_shard` has sharded. Those on a mesh without replicas are left alone.
        topology: as for `TreeState`.
        bits: as for `TreeState`.

    Returns:
        The hook's state, for checkpoints and for `decentral.stats`.

    Raises:
        ConfigError: if an argument is invalid, or the model is not under HSDP.
        MissingEnvironmentError: if torch is older. The message shows how `decentral.wrap` does the same.

    Example:
        >>> from torch.distributed.fsdp import fully_shard
        >>> decentral.init()  # or torch.distributed.init_process_group
        >>> shape = (decentral.size(), 1)  # on GPUs, (hosts, GPUs of a host)
        >>> mesh = torch.distributed.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
        >>> model = fully_shard(model, mesh=mesh)
        >>> state = decentral.register_hsdp_hook(model, bits=4)
        >>> model(inputs).sum().backward()
    """
    from torch.distributed.fsdp import FSDPModule

    if not isinstance(model, nn.Module):
        raise ConfigError(f"found a {type(model).__name__} as the model; required: a torch.nn.Module")
    sharded = [module for module in model.modules() if isinstance(module, FSDPModule)]
    if not hasattr(FSDPModule, "set_custom_all_reduce"):
        raise MissingEnvironmentError(_describe_wrap(model, topology, bits))
    replicated = {module: groups[0] for module in sharded if (groups := _list_replicated_groups(module))}
    first = _check_groups([*replicated.values()])
    state = TreeState(topology, bits, ranks_per_node=1, process_group=first.replicate_group)
    all_reduce = _AllReduce(state, [*replicated], first.shard_group)
    for module in replicated:
        module.set_custom_all_reduce(all_reduce)  # type: ignore[operator]
    return state


def _describe_wrap(model: nn.Module, topology: Any, bits: BitSetting) -> str:
    shards = max((count_parts(parameter) for parameter in model.parameters() if is_sharded(parameter)), default=1)
    ranks = shards if shards > 1 else '"host"'
    graph = f'"{topology}"' if isinstance(topology, str) else "graph"
    algorithm = json.dumps({"name": "tree-allreduce", "bits": bits}, default=str)
    return (
        f"found torch {torch.__version__}, whose FSDP2 has no `set_custom_all_reduce`; install torch 2.16 or newer, or "
        f"start with `decentral.init(ranks_per_node={ranks})`, shard by "
        "`fully_shard(module, mesh=decentral.node_mesh())`, and then call "
        f"`model, optimizer = decentral.wrap(model, optimizer, algorithm={algorithm}, topology={graph})`"
    )


def _list_replicated_groups(module: nn.Module) -> list[ParameterGroup]:
    groups = list_parameter_groups(module)
    replicated = [group for group in groups if group.replicate_group is not None]
    if replicated and len(groups) > 1:
        raise ConfigError(
            f"found a {type(module).__name__} with parameters on several meshes, for which FSDP takes no custom "
            "all-reduce; call fully_shard on the submodules of each mesh, in place of a mesh from `shard_placement_fn`"
        )
    return replicated


def _check_groups(groups: Sequence[ParameterGroup]) -> ParameterGroup:
    """Return the first group; raise ConfigError unless there is one, and all have the same replicas."""
    if not groups:
        raise ConfigError(
            "found no module under HSDP; first call fully_shard with a mesh of two dimensions, such as "
            'init_device_mesh("cuda", (hosts, gpus), mesh_dim_names=("replicate", "shard")); for DDP, use tree_hook'
        )
    first, *others = dict.fromkeys(tuple(dist.get_process_group_ranks(group.replicate_group)) for group in groups)
    if others:
        raise ConfigError(
            f"found modules that are replicated over the ranks {[*first]}, and others over {[*others[0]]}; required: "
            "the same replicas; give all meshes the same first dimension"
        )
    return groups[0]


class _AllReduce:
    """The custom all-reduce that all modules of a model share.

    A step ends with its backward pass, or before a parameter comes a second time.
    """

    def __init__(self, state: TreeState, modules: Sequence[nn.Module], shard_group: Any) -> None:
        self._state = state
        self._modules = modules
        self._shard_group = shard_group
        self._shards = 1 if shard_group is None else shard_group.size()
        self._trees: TreeAverage | None = None
        self._averaged: set[int] = set()  # the numbers of the parameters of the step under way

    @exclude_from_compilation
    def __call__(self, tensor: Tensor, group: Any, op: Any, async_op: bool = False) -> None:  # noqa: ARG002
        """Replace `tensor: (d,)` by the mean or the sum of all replicas. On a GPU, only the current stream waits."""
        refuse_graph_capture()
        shards = list_reduced_shards()
        parts = _view_shards(tensor, shards)
        is_padded = sum(part.numel() for part in parts) < len(tensor)
        gradient = torch.cat([part.reshape(-1) for part in parts]) if is_padded else tensor
        self._average_(gradient, shards)
        if op == dist.ReduceOp.SUM:
            gradient.mul_(group.size())
        if is_padded:
            means = gradient.split_with_sizes([part.numel() for part in parts])
            torch._foreach_copy_(parts, [mean.view(part.shape) for mean, part in zip(means, parts, strict=True)])

    def _average_(self, gradient: Tensor, shards: Sequence[ReducedShard]) -> None:
        if self._trees is None:
            self._trees = self._connect(gradient.device)
        parameters = [shard.parameter for shard in shards]
        numbers = self._trees.number_parameters(parameters)
        self._state._memory.prepare_bucket(numbers, self._shards)
        memory = self._state._memory.current
        if not self._averaged.isdisjoint(numbers):
            self._averaged.clear()
        index = len(self._averaged)  # it grows within a step
        if index == 0 and is_in_backward():
            call_after_backward(self._averaged.clear)
        self._averaged.update(numbers)
        matrices = tuple(Matrix.of_shape(shard.shape) for shard in shards)
        self._trees.meter.times.wait(self._trees.average(gradient, index, parameters, matrices, memory))

    def _connect(self, device: torch.device) -> TreeAverage:
        average = self._state._find_average(device)
        # Only now, since `to_empty` and a load may have replaced the parameters.
        groups = [group for module in self._modules for group in list_parameter_groups(module)]
        average.number_parameters(parameter for group in groups for parameter in group.parameters)
        average.includes_means = False
        if device.type == "cuda":
            average.meter.times.pass_stream = torch.cuda.default_stream(device)  # FSDP calls on a stream of its own
        if self._shards > 1:
            average.meter.max_in_node = partial(_find_maximum, self._shard_group, device)
            average.meter.is_silent |= self._shard_group.rank() > 0
        return average


def _view_shards(tensor: Tensor, shards: Sequence[ReducedShard]) -> list[Tensor]:
    places = tensor.split_with_sizes([shard.padded_shape.numel() for shard in shards])
    return [
        place.as_strided(shard.shape, place.view(shard.padded_shape).stride())
        for place, shard in zip(places, shards, strict=True)
    ]


def _find_maximum(group: Any, device: torch.device, number: float) -> float:
    largest = torch.tensor(number, dtype=torch.float64, device=device)
    dist.all_reduce(largest, dist.ReduceOp.MAX, group)
    return float(largest)
