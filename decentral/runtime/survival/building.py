"""Builds the driver of a rank that goes on without other nodes: its links, its membership and its group of all nodes.

`launch/driver_building.py` chooses `SurvivalBuilder` for each run with `survive`.
"""

from dataclasses import replace
from functools import partial
from threading import Lock
from time import monotonic
from typing import Any

import networkx as nx

from decentral.runtime.coordination.barrier import Members
from decentral.runtime.coordination.rank import Coordination
from decentral.runtime.launch.groups.link_groups import connect_again
from decentral.runtime.launch.world import World
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.health import SurvivingHealth
from decentral.runtime.survival.protocol.activity import RESPONSE_S, compute_silence_s
from decentral.runtime.survival.protocol.bridges import compute_bridge_weights
from decentral.runtime.survival.protocol.liveness import Liveness, Recorder, announce_linked, was_linked
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import Rumor
from decentral.runtime.survival.protocol.rank_edge import RankEdge
from decentral.runtime.survival.protocol.readmission import Readmission
from decentral.runtime.survival.protocol.relinking import Relinker
from decentral.runtime.survival.protocol.surviving_group import SteppingGroup, SurvivingGroup
from decentral.runtime.survival.protocol.surviving_neighbors import SurvivingNeighbors
from decentral.runtime.survival.quorum import Quorum
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.control_links import Receive
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.tcp.listener import SILENT_S
from decentral.topology.topology import Topology


class SurvivalBuilder:
    """Builds the links and the driver of one rank for the run `epoch`.

    Attributes:
        is_returning: whether this process comes to a run that has begun.
        spare_rounds: as for `LinkPolicy`.
    """

    spare_rounds = 1
    recorder_class = Recorder
    health_class = SurvivingHealth

    def __init__(self, world: World, topology: Topology, epoch: int) -> None:
        self._world = world
        self._topology = topology
        self._epoch = epoch
        self.is_returning = was_linked(world.store, world.rank)

    def connect(self, largest: int, pushed: int, has_exchanges: bool) -> Links:
        """Link this node with the neighbors that take part from the start; the arguments are `build_driver`'s."""
        world = self._world
        if self.is_returning:  # the membership makes the links later, once the neighbors admit this node again
            return world.build_connector(self._epoch, largest).connect_nobody()
        if not has_exchanges:
            world = replace(world, backend=None)
        connector = world.build_connector(self._epoch, largest, pushed)
        vacant = world.transport.vacant
        for node in vacant:  # a vacant node is recorded as if it had failed at once
            Liveness(world.store).record(Rumor(node, 1), is_certain=True)
            announce_linked(world.store, node)
        present = [neighbor for neighbor in self._topology.neighbors(world.rank) if neighbor not in vacant]
        return connector.connect(present) if present else connector.connect_nobody()

    def build(self, run: RunInfo, links: Links, watch: TransferWatch) -> SurvivingDriver:
        """Build the driver over the links that `connect` has made. From now on, the others go on if this node fails."""
        world = self._world
        membership, group = self._build_membership(run, links)
        if world.lifeline is not None:
            world.lifeline.on_silence = partial(membership.leave, "one of its ranks does not answer")
        driver = SurvivingDriver(membership, group, partial(SteppingGroup, group, world.rank), watch, world.ranks)
        reporter = world.open_reporter(self._epoch)
        quorum = self._build_quorum()
        # A report is late by SILENT_S if its thread has waited for a decision of a leader that has died.
        silence_s = compute_silence_s(world.transport) + 2 * SILENT_S
        members = Members(membership.list_living, Liveness(world.store).is_dead, silence_s, quorum.is_reached)
        driver.coordination = Coordination(reporter, world.open_ending(self._epoch), members)
        reporter.periodic_tasks.append(driver.follow_stop)
        driver.health = self.health_class(world, reporter, self._topology.neighbors(world.rank), membership, quorum)
        return driver

    def _build_quorum(self) -> Quorum:
        return Quorum(self._world.store, self._world.starting_nodes)

    def _build_readmission(
        self, run: RunInfo, membership: Membership[RankEdge], lock: Lock, receive: Receive, *others: Any
    ) -> Readmission:
        return Readmission(run, membership, lock, receive, *others)

    def _build_membership(self, run: RunInfo, links: Links) -> tuple[SurvivingNeighbors, SurvivingGroup]:
        """Add the links for notices and for collectives; return the node's neighbors, and its group of all nodes."""
        world = self._world
        topology = self._topology
        store = world.store
        transport = world.transport
        connector = world.build_connector(self._epoch)
        ending = world.open_ending(self._epoch)
        lock = Lock()
        control = connect_again(replace(connector, is_bulk=False), "control", [*links.by_neighbor])
        sums = connect_again(connector, "sums", [*links.by_neighbor])
        kinds = [links, control, sums]  # each edge has one link of each kind
        recorder = self.recorder_class(run.node, store, world.open_announcements(), world.notify, ending)
        liveness = Liveness(store)
        weights = compute_bridge_weights(topology) if transport.heal else ()
        membership = Membership[RankEdge](
            run.node, topology.directed_graph, transport, monotonic, recorder, self.spare_rounds, weights
        )
        if self.is_returning:
            membership.incarnation = liveness.read_version(run.node) | 1  # odd: gone, until it is back
            membership.note(Rumor(run.node, membership.incarnation))
            for node in range(run.nodes):  # its neighbors pass these on, and a node that lives denies its death
                membership.note(Rumor(node, liveness.read_version(node)))
        else:
            membership.start(RankEdge(j, *(kind.by_neighbor[j] for kind in kinds)) for j in links.by_neighbor)
        graph = nx.restricted_view(topology.graph, [], [*topology.graph.edges(transport.vacant)])
        group = SurvivingGroup(graph, membership, lock, run.grace_s)
        timeout_s = max(transport.patience_s, RESPONSE_S)
        pools = [kind.groups[0].frame_pool for kind in kinds]
        relinker = Relinker(connector, store, pools, timeout_s)
        readmission = self._build_readmission(
            run, membership, lock, group.receive, store, ending, relinker, world.notify, world.ranks
        )
        neighbors = SurvivingNeighbors(run, links, transport, readmission, recorder)
        announce_linked(store, run.node)
        return neighbors, group
