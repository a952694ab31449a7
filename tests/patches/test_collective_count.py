"""torch still counts the collectives of its default group."""

import torch
import torch.distributed as dist

from decentral.patches.collective_count import count_collectives


def test_the_count_grows_with_each_collective() -> None:
    assert count_collectives() == 0
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        before = count_collectives()
        dist.all_reduce(torch.ones(1))
        dist.barrier()
        assert count_collectives() == before + 2
    finally:
        dist.destroy_process_group()
