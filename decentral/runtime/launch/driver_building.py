"""Build a rank's `RankDriver` for one run: its links to the neighbors, and its process groups.

All ranks of a `World` call `build_driver` together, at the start of each run. That is the one place that chooses
between a plain driver and one that survives failures.
"""

import socket
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from decentral.runtime.coordination.barrier import Members
from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.drivers.rank_collectives import BuildGroup
from decentral.runtime.drivers.traced_links import trace_links
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.launch.forced_exit import end_rank
from decentral.runtime.launch.groups.link_groups import build_graph_group, build_linked_group
from decentral.runtime.launch.launch_order import check_launch_order
from decentral.runtime.launch.process_settings import warn_of_file_limit
from decentral.runtime.launch.rendezvous.job_secret import require_secret
from decentral.runtime.launch.world import World
from decentral.runtime.timeline import Timeline
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.frames import Lead, RunInfo
from decentral.runtime.transport.gpu.devices import describe_device
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.neighbors import Neighbors
from decentral.topology.topology import Topology

if TYPE_CHECKING:
    from decentral.runtime.survival.building import SurvivalBuilder


def build_driver(
    world: World,
    topology: Topology | None,
    run: int,
    epoch: int,
    largest: int = 0,
    timeline: Timeline | None = None,
    waits: bool = True,
    pushed: int = 0,
    runs_free: bool = False,
    has_exchanges: bool = True,
    runs_ahead: bool = False,
    has_one_model: bool = False,
) -> RankDriver:
    """Build this node's driver for one run, with links to its neighbors.

    Args:
        topology: None for a centralized method, which has no links.
        run: 64-bit digest of the experiment.
        epoch: number of the run in this job; no two runs share one.
        largest: bytes of the receives that are posted a round ahead, until a frame needs more; 0 for none.
        timeline: records the use of the links, if given.
        waits: whether nodes wait for each other; only then can NCCL be used.
        pushed: upper bound on the bytes of a pushed message; 0 if unknown.
        runs_free: whether no node ever waits for another; `auto` then links hosts by TCP in place of gloo.
        has_exchanges: whether the links carry exchanges that suit NCCL. If not, only collectives use NCCL.
        runs_ahead: whether nodes take rounds without a message, and so may have to wait for as many.
        has_one_model: whether nodes that survive a failure must agree on the outcome of each step.
    """
    neighbor_count = len(topology.neighbors(world.rank)) if topology else 0
    is_over_tcp = world.transport.name in ("gloo", "tcp") or not world.one_machine
    warn_of_file_limit(world.size, neighbor_count if is_over_tcp else 0)
    if not waits:
        world = replace(world, backend=None)
    if runs_free and world.transport.name == "auto" and world.mpi_context is None and not world.one_machine:
        if not world.links_by_tcp:  # otherwise `World.join` has required it
            require_secret(world.one_machine)
        world = replace(world, prefers_tcp=True)

    builder = _choose_builder(world, topology, epoch, has_one_model)
    links = builder.connect(largest, pushed, has_exchanges)
    if world.on_linked is not None and epoch == 0 and not builder.is_returning:
        world.on_linked(_describe_links(world, links))
    if timeline is not None:
        links = trace_links(links, timeline)

    transport = world.transport
    piece_device = _agree_on_device_type(world, epoch)
    lead = Lead() if runs_ahead else None
    load = 1.0 if topology is None else _compute_neighbor_load(topology, world.rank)
    info = RunInfo(run, epoch, world.rank, world.size, transport.timeout_s, transport.survive, piece_device, lead, load)
    info = replace(info, grace_s=world.grace_s, bytes_per_s=_find_known_bytes_per_s(world, topology))
    stream = None if world.backend is None else world.backend.stream
    return builder.build(info, links, TransferWatch(info, stream, partial(end_rank, world, epoch)))


def _compute_neighbor_load(topology: Topology, node: int) -> float:
    """Return a node's `RunInfo.neighbor_load`."""
    graph = topology.graph
    return max([1.0, *(len(graph[other]) / len(graph[node]) for other in graph[node])])


def _find_known_bytes_per_s(world: World, topology: Topology | None) -> float:
    """Return `RunInfo.bytes_per_s`, from the links that are emulated, or whose bandwidths the plan records."""
    rates_bit_s = [rate for row in world.pacer.table.rates for rate in row] if world.pacer else []
    if topology is not None and topology.plan is not None:
        rates_bit_s += [1e6 * group.mbit_s for group in topology.plan.groups if group.mbit_s]
    # At worst, the transfers of all nodes are routed over the slowest link.
    return min(filter(None, rates_bit_s), default=inf) / 8 / world.size


def _choose_builder(
    world: World, topology: Topology | None, epoch: int, has_one_model: bool
) -> "_PlainBuilder | SurvivalBuilder":
    if topology is None or not world.transport.survive:
        return _PlainBuilder(world, topology, epoch)
    if has_one_model:
        from decentral.runtime.survival.trees.building import TreeSurvivalBuilder

        return TreeSurvivalBuilder(world, topology, epoch)
    from decentral.runtime.survival import building

    return building.SurvivalBuilder(world, topology, epoch)


@dataclass(frozen=True)
class _PlainBuilder:
    """Builds the links and the driver of a run that ends with the first failure."""

    world: World
    topology: Topology | None
    epoch: int
    is_returning = False

    def connect(self, largest: int, pushed: int, has_exchanges: bool) -> Links:
        """Link this node with its neighbors; the arguments are those of `build_driver`."""
        if self.topology is None:
            return Links()
        world = self.world if has_exchanges else replace(self.world, backend=None)
        if world.backend is not None and world.size > 1:
            check_launch_order()
        connector = world.build_connector(self.epoch, largest, pushed)
        return connector.connect(self.topology.neighbors(world.rank))

    def build(self, run: RunInfo, links: Links, watch: TransferWatch) -> RankDriver:
        """Build the driver over the links that `connect` has made."""
        world = self.world
        world_group, build_group = _build_groups(world, self.epoch, self.topology)
        driver = RankDriver(Neighbors(run, links), world_group, build_group, watch, world.ranks)
        reporter = world.open_reporter(self.epoch)
        all_nodes = dict.fromkeys(range(world.size), 0)
        driver.coordination = Coordination(reporter, world.open_ending(self.epoch), Members(lambda: all_nodes))
        if world.size > 1:
            others = all_nodes.keys() - {world.rank}
            neighbors = others if self.topology is None else self.topology.neighbors(world.rank)
            announcements = world.open_announcements()
            driver.health = NodeHealth(reporter, announcements, world.transport, neighbors, world.has_lines)
        return driver


def _agree_on_device_type(world: World, epoch: int) -> str:
    """Return "cpu" at all nodes if any that starts the run computes there, and else the type of node 0's device."""
    own_type = world.compute_device.type
    cpu_type = world.broadcast_first_text(f"run/{epoch}/devices", own_type if own_type == "cpu" else "")
    return world.broadcast_text(f"run/{epoch}/device", cpu_type or own_type)  # also for nodes that join later


def _describe_links(world: World, links: Links) -> str:
    """Describe this node's device and links, as `node 0 on host1 computes on cuda:0, linked to nodes 1, 3 (NCCL)`."""
    interface = world.transport.interface
    media = links.describe()
    linked = f"linked to {media}" if media else "without links to neighbors"
    over = f", over network interface {interface}" if interface else ""
    host = "" if world.one_machine else f" on {socket.gethostname()}"  # tells the user where the run is recorded
    return f"node {world.rank}{host} computes on {describe_device(world.compute_device)}, {linked}{over}"


def _build_groups(world: World, epoch: int, topology: Topology | None) -> tuple[WorldGroup, BuildGroup]:
    """Return the group of all ranks, used for measurements, and the builder of groups for a method's all-reduces."""
    groups = world.prepare_groups(epoch)
    connector = world.build_tcp_connector(epoch)
    may_use_graph = world.transport.name not in ("mpi", "shared-memory")  # hosts may reach only their neighbors
    graph_group = None
    if topology is not None and may_use_graph and (world.links_by_tcp or not world.connects_all_pairs):
        graph_group = build_graph_group(connector, topology.graph)
    if not world.links_by_tcp:
        all_pairs = groups.build_world_group()
        return graph_group or all_pairs, partial(groups.build_group, all_pairs)
    world_group = graph_group or build_linked_group(connector, world.size)
    return world_group, partial(groups.build_group, world_group)
