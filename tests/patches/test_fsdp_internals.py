"""FSDP still has its parameters' groups, and the caller of its custom all-reduce the parameters of the buffer."""

from typing import Any

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard

from decentral.errors import MissingEnvironmentError
from decentral.patches.fsdp_internals import list_parameter_groups, list_reduced_shards


@pytest.mark.usefixtures("_default_group")
@pytest.mark.skipif(not hasattr(FSDPModule, "set_custom_all_reduce"), reason="it needs torch 2.16")
def test_the_buffer_has_the_parameters_that_got_a_gradient() -> None:
    mesh = init_device_mesh("cpu", (1, 1), mesh_dim_names=("replicate", "shard"))
    model: Any = fully_shard(torch.nn.Linear(3, 2), mesh=mesh)
    model.bias.requires_grad_(False)
    (group,) = list_parameter_groups(model)
    assert [*map(id, group.parameters)] == [*map(id, model.parameters())]
    assert (group.replicate_group, group.shard_group) == (mesh.get_group("replicate"), mesh.get_group("shard"))
    seen = []
    model.set_custom_all_reduce(lambda **_: seen.extend(list_reduced_shards()))
    model(torch.ones(3)).sum().backward()
    assert [(id(parameter), *shapes) for parameter, *shapes in seen] == [(id(model.weight), (2, 3), (2, 3))]


def test_another_caller_is_refused() -> None:
    with pytest.raises(MissingEnvironmentError, match="in the caller of FSDP's all-reduce"):
        list_reduced_shards()
