"""Opens torch's default process group for one run of an experiment: over all ranks, or over those of a node."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta

import torch.distributed as dist

from decentral.runtime.launch.groups.address_backend import bind_backend
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.launch.world import World
from decentral.runtime.transport.authentication import authenticate_group
from decentral.runtime.transport.deadlines import extend_timeout_s
from decentral.runtime.transport.links import FOR_EVER_S
from decentral.runtime.transport.media import nccl


@contextmanager
def open_node_group(world: World, epoch: int) -> Iterator[GroupBuilder]:
    """Make the ranks of this node torch's default process group, and yield the builder of their other groups.

    The ranks wait for each other without a timeout, as they do while the first one evaluates.
    """
    groups = world.node_groups
    assert groups is not None
    device = world.compute_device
    interface = None if groups.one_machine else groups.transport.interface
    node_world = replace(
        world,
        rank=groups.rank,
        size=groups.size,
        store=groups.store,
        device=groups.device,
        transport=groups.transport.model_copy(update={"timeout_s": FOR_EVER_S, "interface": interface}),
        one_machine=groups.one_machine,
        mpi_context=None,
        backend=nccl.build_backend(device) if nccl.is_available(device) else None,
        address="" if groups.one_machine else world.address,
    )
    with open_run_group(node_world, epoch):
        yield node_world.prepare_groups(epoch)


def get_timeout_s(world: World) -> float:
    """Return the timeout of torch's group, which also bounds the time in which the ranks connect."""
    return max(world.transport.timeout_s + world.grace_s, world.transport.connect_timeout_s)


@contextmanager
def open_run_group(world: World, epoch: int, nbytes: int = 0) -> Iterator[None]:
    """Make the ranks of a world torch's default process group, for the context.

    Args:
        nbytes: of the gradients that a step averages. NCCL gets all of them at once, and torch counts from then.
    """
    store = world.run_store(epoch, "ddp")
    backend = world.prepare_groups(epoch).choose_ddp_backend()
    try:
        with world.gloo_interface():
            dist.init_process_group(
                bind_backend(backend, world),
                store=store,
                rank=world.rank,
                world_size=world.size,
                timeout=timedelta(seconds=extend_timeout_s(get_timeout_s(world), 2 * nbytes)),
                device_id=world.compute_device if backend == "nccl" else None,  # or torch guesses the GPU
            )
        if backend == "gloo":
            authenticate_group(dist.group.WORLD, store)
        yield
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()
