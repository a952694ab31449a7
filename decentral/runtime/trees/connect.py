"""Connects a rank of the method `tree-allreduce` to its neighbors: by NCCL between GPUs, and else by the job's links.

Those are of the job's transport: shared memory within a host, and MPI, gloo or TCP between hosts, emulated or not.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.compression.trees.bit_choice import BitSetting, find_first_bits
from decentral.errors import MissingEnvironmentError
from decentral.runtime.launch.rendezvous.link_probes import probe_links
from decentral.runtime.launch.world import World
from decentral.runtime.trees.average import TreeAverage
from decentral.runtime.trees.group_lanes import BatchLanes, read_backend
from decentral.runtime.trees.lanes import LANES, Lanes, ThreadLanes
from decentral.runtime.trees.place import TreeRank
from decentral.topology.trees.packing import Packing
from decentral.topology.trees.routes import Routes


def connect_trees(
    world: World, epoch: int, routes: Routes, bits: BitSetting, parameters: Sequence[Tensor], is_sharded: bool
) -> TreeAverage:
    """Agree on the trees, and return this rank's average. All ranks of the job call this together.

    Args:
        world: of the nodes.
        epoch: the number of the run in this job.
        parameters: those whose gradients are averaged, all on one device.
        is_sharded: as in `TreeRank`.

    Raises:
        ConfigError: the probed links do not connect all nodes.
        LostNeighborError: a rank did not answer in time.
    """
    job = world.job
    device = parameters[0].device
    key = f"trees/{epoch}"
    routes = fit_routes(world, key, routes, bits, parameters)
    packing = Packing.parse(job.broadcast_text(key, routes.packing.to_json() if job.is_first else ""))
    place = TreeRank(packing, job.rank, world.ranks.size, is_sharded)
    has_nccl = job.with_device(device).prepare_groups(epoch).choose_ddp_backend() == "nccl"
    if has_nccl and "nccl" in read_backend(dist.group.WORLD, device):
        dist.all_reduce(torch.zeros(1, device=device))  # NCCL's first operation in a group needs all ranks
        lanes: Lanes = BatchLanes(dist.group.WORLD, device)
        if is_sharded:
            lanes.has_collectives = _share_all_parameters(world, parameters)
    else:
        lanes = _connect_lanes(job, epoch, place.list_neighbors())
    average = TreeAverage(place, bits, lanes, parameters)
    if is_sharded:
        average.meter.max_in_node = partial(world.ranks.max, "a step")
    return average


def _share_all_parameters(world: World, parameters: Sequence[Any]) -> bool:
    """Return whether each parameter is on all ranks of the node. Only then have they the same buckets."""
    is_partial = any(parameter.device_mesh.size() < world.ranks.size for parameter in parameters)
    return not world.ranks.any("the start of tree-allreduce", is_partial)


def fit_routes(
    world: World, key: str, routes: Routes, bits: BitSetting, parameters: Sequence[Tensor], *, may_probe: bool = True
) -> Routes:
    """Return the routes with the links that are emulated, or that all nodes probe now if they must and may."""
    if world.pacer is not None:
        nbytes = sum(parameter.numel() for parameter in parameters) * find_first_bits(bits) / 8
        return world.pacer.fit_routes(routes, nbytes)
    if may_probe and routes.needs_probes and not world.one_machine and world.ranks.is_first:
        links = probe_links(world, key, routes.graph)
        return routes if links is None else routes.with_probes(links.rates, links.latencies)
    return routes


def _connect_lanes(job: World, epoch: int, neighbors: list[int]) -> ThreadLanes:
    """Make links of their own for each lane, all through CPU memory."""
    job = replace(job, backend=None)
    with ExitStack() as opened:
        wires = []
        for lane in range(1, LANES + 1):
            links = job.build_connector(epoch, lane=lane).connect(neighbors)
            opened.callback(links.close)
            wires.append(links.by_neighbor)
        if not all(link.supports_pushes for link in wires[0].values()):
            raise MissingEnvironmentError(
                "found an MPI that does not support calls from several threads; tree-allreduce needs "
                "MPI_THREAD_MULTIPLE: use another build of MPI, or transport: gloo"
            )
        links_of_all = opened.pop_all()
    return ThreadLanes(job.rank, wires, lambda _: links_of_all.close(), job.transport.timeout_s + job.grace_s)
