"""Chooses what averages the gradients of `ddp` and `tree-allreduce`, for experiments and `wrap`."""

from typing import Any

import torch

from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Layout, Peer
from decentral.runtime.ddp.ddp_communication import DDPCommunication
from decentral.runtime.ddp.ddp_node import DDPNode
from decentral.runtime.drivers.driver import Driver
from decentral.runtime.launch.world import World


def build_communication(
    method: Algorithm,
    options: Any,
    layout: Layout,
    dtype: torch.dtype,
    world: World,
    run: int,
    *,
    is_sharded: bool = False,
) -> DDPCommunication:
    """Return the communication of `ddp` or `tree-allreduce` among all ranks of the job.

    Args:
        options: the method's section, which has the options of `ddp`.
        run: the number of the run within the job.
        is_sharded: whether FSDP divides the model over the ranks of a node.
    """
    if not method.sums_along_trees:
        return DDPCommunication(options, layout, dtype, world.job.size)
    if world.transport.survive:
        from decentral.runtime.survival.trees.node import SurvivingCommunication

        return SurvivingCommunication(method, layout, dtype, world, run, is_sharded=is_sharded)
    from decentral.runtime.ddp.tree_communication import TreeCommunication

    return TreeCommunication(method, layout, dtype, world, run, is_sharded=is_sharded)


def choose_node_class(driver: Driver, peer: Peer) -> type[DDPNode]:
    """Return the class of the node that the result of `build_communication` connects."""
    if peer.node not in driver.lost_neighbors:
        return DDPNode
    from decentral.runtime.survival.trees.node import SurvivingDDPNode

    return SurvivingDDPNode
