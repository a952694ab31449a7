"""Groups the ranks of a job into nodes, and connects the ranks of each node."""

import json
from dataclasses import replace
from functools import cache, partial
from socket import gethostname
from typing import TYPE_CHECKING

from decentral.errors import ConfigError
from decentral.runtime.launch.groups.process_groups import GroupBuilder
from decentral.runtime.launch.launchers.detection import LaunchedRank
from decentral.runtime.launch.nodes.counting import RanksPerNode, count_ranks_per_node
from decentral.runtime.launch.world import World
from decentral.runtime.transport.gpu.devices import CPU
from decentral.runtime.transport.groups.node_ranks import NodeRanks
from decentral.runtime.transport.links import FOR_EVER_S
from decentral.runtime.transport.media.gloo import create_gloo_device
from decentral.runtime.transport.media.mpi_context import MPIContext
from decentral.runtime.transport.store.operations import name_part, select_part
from decentral.runtime.transport.tcp.addresses import LOOPBACK

if TYPE_CHECKING:
    from decentral.runtime.survival.lifeline import Lifeline


def form_nodes(job: World, setting: RanksPerNode, launched: LaunchedRank | None, *, is_patient: bool = False) -> World:
    """Group the job's ranks into nodes, and return the world of this rank and its counterparts in the other nodes.

    A rank's counterparts are the ranks that have the same index within their nodes. With two ranks in a node, ranks 0,
    2, 4 form one world and ranks 1, 3, 5 another. In the returned world, `rank` and `size` therefore count nodes, and
    `ranks` reaches the other ranks of this node.

    All ranks of the job call this together at their start, in `decentral.init` or as the ranks of an experiment.

    Args:
        job: the world of all ranks. It is returned unchanged if each node has one rank.
        setting: number of ranks in a node, or "host" for all ranks of a host.
        launched: what the launcher has told this process; None without a launcher.
        is_patient: whether the ranks of a node wait for each other without a timeout, as they always do under
            `survive`. Experiments need this, because the other ranks wait while a node's first rank evaluates.

    Raises:
        ConfigError: at all ranks, if nodes would have unequal numbers of ranks, or the transport cannot link them.
        LostNeighborError: another rank of this node did not come.
    """
    count = count_ranks_per_node(setting, launched)
    local_rank = launched.local_rank if launched and setting == "host" else None
    _check_equal_nodes(job, count, local_rank)
    if count == 1:
        return job
    _check_transport(job)
    node, index = divmod(job.rank, count)
    transport = job.transport
    groups, lifeline = _connect_node(job, count)
    timeout_s = FOR_EVER_S if is_patient or transport.survive else transport.timeout_s + transport.connect_timeout_s
    ranks = NodeRanks(node, tuple(range(count)), index, groups, timeout_s)
    if lifeline is not None:
        ranks.before_failure = lifeline.wait_for_loss
    # Vacant ranks are not started with the job and may join later. The job lists ranks, and the new world lists nodes.
    vacant_nodes = [rank // count for rank in transport.vacant[::count]]
    return replace(
        job,
        rank=node,
        size=job.size // count,
        store=select_part(job.store, name_part(index)),
        transport=transport.model_copy(update={"vacant": vacant_nodes}),
        mpi_context=None if job.mpi_context is None else MPIContext(job.rank, job.size, count),
        on_linked=job.on_linked if index == 0 else None,
        notify=job.notify if index == 0 else lambda _: None,  # the first rank learns why any other is evicted
        ranks=ranks,
        node_groups=groups,
        lifeline=lifeline,
        all_ranks=job,
    )


def _check_equal_nodes(job: World, count: int, local_rank: int | None) -> None:
    """Raise ConfigError at all ranks unless the job consists of nodes of `count` ranks with consecutive numbers.

    Args:
        local_rank: this rank's number on its host, if each host is to be a node.
    """
    first_count, first_host = json.loads(job.broadcast_text("nodes/first", json.dumps([count, gethostname()])))
    fault = ""
    if count != first_count:
        fault = (
            f"found nodes of {first_count} ranks on {first_host}, and of {count} on {gethostname()}; all nodes need "
            "the same number: start the same number of ranks on each host, or set ranks_per_node to a divisor of every "
            "host's number"
        )
    elif local_rank not in (None, job.rank % count) and job.size % count == 0:
        fault = (
            f"found rank {job.rank} as local rank {local_rank} of {gethostname()}; the ranks of a node need "
            "consecutive numbers: use mpirun --map-by slot, or srun --distribution=block"
        )
    if first_fault := job.broadcast_first_text("nodes/faults", fault):
        raise ConfigError(first_fault)
    if job.size % count:
        raise ConfigError(
            f"found ranks_per_node={count} for {job.size} ranks; required: a divisor of the number of ranks"
        )


def _check_transport(job: World) -> None:
    if job.pacer is not None:
        raise ConfigError(
            "found ranks_per_node with transport.emulate, which gives each rank its own uplink; remove one of the two"
        )


def _connect_node(job: World, count: int) -> tuple[GroupBuilder, "Lifeline | None"]:
    """Meet the other ranks of this node. Return the builder of their process groups, and under `survive` a lifeline.

    The lifeline ends all ranks of the node when one of them is lost, because their process groups cannot go on.
    """
    node, index = divmod(job.rank, count)
    lifeline = None
    if job.transport.survive:
        from decentral.runtime.survival.lifeline import meet_node

        store, lifeline = meet_node(job.store, job.port, job.rank, count, job.transport)
        is_one_host = True  # `meet_node` only finds ranks of the same host
    else:
        store = job.open_store(f"nodes/{node}")
        node_world = replace(job, rank=index, size=count, store=store)
        is_one_host = len({*node_world.meet("hosts", gethostname()).values()}) == 1
    device = cache(partial(create_gloo_device, None, True, LOOPBACK)) if is_one_host else job.device
    transport = job.transport.model_copy(update={"name": "auto"})
    groups = GroupBuilder(
        rank=index,
        size=count,
        store=store,
        device=device,
        transport=transport,
        one_machine=is_one_host,
        mpi_context=None,
        backend=None,
        compute_device=CPU,
        pacer=None,
    )
    return groups, lifeline
