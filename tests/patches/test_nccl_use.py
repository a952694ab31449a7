"""torch's private list of groups, and what its NCCL backend tells."""

import pytest
import torch
import torch.distributed as dist

from decentral.patches.nccl_use import has_used_nccl


def test_gloo_does_not_count() -> None:
    assert not has_used_nccl()
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    dist.barrier()
    assert [*dist.distributed_c10d._world.pg_map] == [dist.group.WORLD]
    assert not has_used_nccl()


@pytest.mark.gpu
def test_nccl_counts_once_it_has_connected() -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    group = dist.new_group(backend="nccl")
    dist.all_reduce(torch.ones(1, device="cuda"), group=group)
    assert has_used_nccl()
    dist.destroy_process_group()
