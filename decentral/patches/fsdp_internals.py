"""Private parts of FSDP2, for its `set_custom_all_reduce`, and to keep it from averaging over replicas.

A custom all-reduce gets a flat buffer. It is told neither the parameters whose gradients are in it, which are only
those that the backward pass has reached, nor their padded shapes. So this module reads them from its caller's frame.
Nor does a module say publicly which parameters it shards, and over which process groups, or let a caller end HSDP's
all-reduce for good: `set_requires_all_reduce(False)` withholds the gradients too.

Needed by: tests/integrations/test_hsdp_hook.py, tests/integrations/loop/model/test_sharded.py
Upstream: no report is known. It needs an all-reduce that is given the parameters of its buffer.
"""

import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from decentral.errors import MissingEnvironmentError
from decentral.patches.foreign_changes import require_attribute

_PURPOSE = "average the gradients of HSDP"
_PARAMETERS_VARIABLE = "fsdp_params"


class ParameterGroup(NamedTuple):
    """The parameters that one call of `fully_shard` has put on one mesh, and that mesh's process groups, or None."""

    parameters: list[Tensor]
    replicate_group: Any
    shard_group: Any


class ReducedShard(NamedTuple):
    """A parameter whose gradient is in the buffer of an all-reduce. This rank's shard begins its padded place."""

    parameter: Tensor
    shape: torch.Size
    padded_shape: torch.Size


def list_parameter_groups(module: nn.Module) -> list[ParameterGroup]:
    """Return the groups of an `FSDPModule`, without those of its children. The parameters are the sharded ones."""
    state = require_attribute(module, "_get_fsdp_state", _PURPOSE)()
    groups = []
    for group in require_attribute(state, "_fsdp_param_groups", _PURPOSE):
        shards = map(_read_shard, require_attribute(group, _PARAMETERS_VARIABLE, _PURPOSE))
        mesh = require_attribute(group, "mesh_info", _PURPOSE)
        process_groups = (getattr(mesh, f"{name}_process_group", None) for name in ("replicate", "shard"))
        groups.append(ParameterGroup([shard.parameter for shard in shards], *process_groups))
    return groups


def separate_replicas(module: nn.Module) -> list[Callable[[], None]]:
    """Let an `FSDPModule` under HSDP reduce its gradients only within each replica; return the calls that undo that."""
    from torch.distributed.fsdp._fully_shard._fsdp_common import FSDPMeshInfo, HSDPMeshInfo

    undo: list[Callable[[], None]] = []
    state = require_attribute(module, "_get_fsdp_state", _PURPOSE)()
    has_several = hasattr(state, "_fsdp_param_groups")  # older releases of torch have one group at most
    groups = state._fsdp_param_groups if has_several else [require_attribute(state, "_fsdp_param_group", _PURPOSE)]
    for group in filter(None, groups):
        if isinstance(both := require_attribute(group, "mesh_info", _PURPOSE), HSDPMeshInfo):
            within = FSDPMeshInfo(both.mesh, both.shard_mesh_dim)
            for name in ("mesh_info", "post_forward_mesh_info"):
                if require_attribute(group, name, _PURPOSE) is both:
                    setattr(group, name, within)
                    undo.append(partial(setattr, group, name, both))
    return undo


def list_reduced_shards() -> list[ReducedShard]:
    """Return what follows each other in the buffer of the all-reduce that FSDP is calling in this thread."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("torch.distributed.fsdp"):
        frame = frame.f_back
    if frame is None or _PARAMETERS_VARIABLE not in frame.f_locals:
        raise MissingEnvironmentError(
            f"found no `{_PARAMETERS_VARIABLE}` in the caller of FSDP's all-reduce, which decentral needs to "
            f"{_PURPOSE}; upgrade decentral, or use torch 2.16"
        )
    return [*map(_read_shard, frame.f_locals[_PARAMETERS_VARIABLE])]


def _read_shard(fsdp_parameter: object) -> ReducedShard:
    names = ("sharded_param", "sharded_size", "padded_sharded_param_size")
    return ReducedShard(*(require_attribute(fsdp_parameter, name, _PURPOSE) for name in names))
