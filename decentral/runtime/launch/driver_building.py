"""Build a rank's `RankDriver` for one run: its links to the neighbors, its process groups and its membership.

All ranks of a `World` call `build_driver` together, at the start of each run.
"""

import logging
import socket
from dataclasses import replace
from functools import partial

from decentral.runtime.coordination.meeting import Members
from decentral.runtime.coordination.quorum import Quorum
from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Reports
from decentral.runtime.drivers.rank import RankDriver
from decentral.runtime.drivers.rank_collectives import BuildGroup
from decentral.runtime.drivers.traced_links import trace_links
from decentral.runtime.events import log_event
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.launch.groups.link_groups import build_graph_group, build_linked_group
from decentral.runtime.launch.process_settings import warn_of_file_limit
from decentral.runtime.launch.supervision.leaving import end_rank
from decentral.runtime.launch.supervision.survival import Survival
from decentral.runtime.launch.world import World
from decentral.runtime.timeline import Timeline
from decentral.runtime.transport.authentication import SECRET_VARIABLE, read_secret
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.frames import Lead, RunInfo
from decentral.runtime.transport.gpu.devices import describe_device
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.groups.surviving_group import SteppingGroup
from decentral.runtime.transport.store.operations import is_first_to_ask
from decentral.runtime.transport.survival.activity import compute_silence_s
from decentral.runtime.transport.survival.liveness import Liveness, announce_linked, was_linked
from decentral.runtime.transport.survival.notices import Rumor
from decentral.runtime.transport.survival.surviving_neighbors import SurvivingNeighbors
from decentral.runtime.transport.tcp.addresses import LOOPBACK, Place
from decentral.runtime.transport.tcp.listener import SILENT_S
from decentral.topology.edge_coloring import split_into_matchings
from decentral.topology.topology import Topology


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
    """
    neighbor_count = len(topology.neighbors(world.rank)) if topology else 0
    is_over_tcp = world.transport.name in ("gloo", "tcp") or not world.one_machine
    warn_of_file_limit(world.size, neighbor_count if is_over_tcp else 0)
    if not waits:
        world = replace(world, backend=None)
    if runs_free and world.transport.name == "auto" and world.mpi_context is None and not world.one_machine:
        world = replace(world, prefers_tcp=True)
    if world.links_by_tcp:
        _warn_if_open(world)

    is_returning = world.transport.survive and was_linked(world.store, world.rank)
    if topology is None:
        links = Links()
    elif is_returning:  # the membership makes the links later, once the neighbors admit this node again
        links = world.build_connector(epoch, largest).connect_nobody()
    else:
        links = _connect(world if has_exchanges else replace(world, backend=None), topology, epoch, largest, pushed)
    if world.on_linked is not None and epoch == 0 and not is_returning:
        world.on_linked(_describe_links(world, links))
    if timeline is not None:
        links = trace_links(links, timeline)

    transport = world.transport
    membership = None
    piece_device = _agree_on_device_type(world, epoch)
    lead = Lead() if runs_ahead else None
    info = RunInfo(run, epoch, world.rank, world.size, transport.timeout_s, transport.survive, piece_device, lead)
    build_group: BuildGroup
    if transport.survive and topology is not None:
        connector = world.build_connector(epoch)
        ending = world.open_ending(epoch)
        announcements = world.open_announcements()
        survival = Survival(world.store, ending, connector, transport, world.notify, announcements, world.ranks)
        membership, surviving_group = survival.build(info, topology, links, is_returning)
        if world.lifeline is not None:
            world.lifeline.on_silence = partial(membership.leave, "one of its ranks does not answer")
        world_group: WorldGroup = surviving_group
        build_group = partial(SteppingGroup, surviving_group, world.rank)
    else:
        world_group, build_group = _build_groups(world, epoch, topology)

    stream = None if world.backend is None else world.backend.stream
    watch = TransferWatch(info, stream, partial(end_rank, world, epoch))
    driver = RankDriver(info, links, world_group, build_group, membership, watch, world.ranks)
    driver.coordination = _build_coordination(world, epoch, membership)
    if world.size > 1 or transport.survive:
        driver.health = _build_health(world, driver.coordination, topology, membership)
    return driver


def _agree_on_device_type(world: World, epoch: int) -> str:
    """Return "cpu" at all nodes if any that starts the run computes there, and else the type of node 0's device."""
    own_type = world.compute_device.type
    cpu_type = world.broadcast_first_text(f"run/{epoch}/devices", own_type if own_type == "cpu" else "")
    return world.broadcast_text(f"run/{epoch}/device", cpu_type or own_type)  # also for nodes that join later


def _build_coordination(world: World, epoch: int, membership: SurvivingNeighbors | None) -> Coordination:
    """Build this rank's means to agree with the others in a run."""
    reports = Reports(world.shared_store, epoch, world.size, world.ranks.index)
    reporter = Reporter(reports, world.rank, world.open_announcements())
    reporter.is_latest_run = world.is_first
    if membership is None:
        all_nodes = dict.fromkeys(range(world.size), 0)
        members = Members(lambda: all_nodes)
    else:
        # A report is late by SILENT_S if its thread has waited for a decision of an arbiter that has died.
        silence_s = compute_silence_s(world.transport) + 2 * SILENT_S
        members = Members(membership.list_living, Liveness(world.store).is_dead, silence_s)
    coordination = Coordination(reporter, world.open_ending(epoch), members, Quorum(world.store, world.starting_nodes))
    if membership is not None:
        reporter.periodic_tasks.append(coordination.follow_stop)
    return coordination


def _build_health(
    world: World, coordination: Coordination, topology: Topology | None, membership: SurvivingNeighbors | None
) -> NodeHealth:
    """Build the part of the driver that reports this node's health and watches the quorum."""
    announcements = world.open_announcements()
    if world.returns:
        announcements.pop_news()  # skip what was announced before this rank came back
    other_nodes = set(range(world.size)) - {world.rank}
    neighbors = other_nodes if topology is None else topology.neighbors(world.rank)
    return NodeHealth(
        coordination.reporter,
        announcements,
        coordination.quorum,
        world.transport,
        neighbors,
        membership,
        _has_lines(world),
    )


def _has_lines(world: World) -> bool:
    """Return False if the processors of one host both compute and copy the messages, which nothing can then hide."""
    return not world.one_machine or world.pacer is not None or world.compute_device.type == "cuda"


def _warn_if_open(world: World) -> None:
    """Warn once for each job if other hosts can reach its ports, and no secret protects them."""
    is_loopback_only = world.one_machine and Place.read(LOOPBACK, world.transport.interface or "").loopback
    if not world.speaks_for_job or is_loopback_only:
        return
    if read_secret() is None and is_first_to_ask(world.store, "is open"):
        line = f"this job is open to strangers who reach its ports; set the same random {SECRET_VARIABLE} on all hosts"
        log_event(logging.WARNING, "no_secret", line)


def _connect(world: World, topology: Topology, epoch: int, largest: int, pushed: int = 0) -> Links:
    """Link this node with its neighbors at the start of a run."""
    connector = world.build_connector(epoch, largest, pushed)
    neighbors = topology.neighbors(world.rank)
    for vacant in world.transport.vacant:  # a vacant node is recorded as if it had failed at once
        Liveness(world.store).record(Rumor(vacant, 1), is_certain=True)
        announce_linked(world.store, vacant)
    if world.transport.survive:
        present = [neighbor for neighbor in neighbors if neighbor not in world.transport.vacant]
        return connector.connect(present) if present else connector.connect_nobody()
    if world.backend is None:  # only NCCL links need an order of edges, and coloring a large graph takes long
        return connector.connect(neighbors)
    colors = {}  # of the edge to each neighbor
    for color, edges in enumerate(split_into_matchings(topology.graph)):
        for i, j in edges:
            if world.rank in (i, j):
                colors[j if i == world.rank else i] = color
    return connector.connect(neighbors, colors)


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
