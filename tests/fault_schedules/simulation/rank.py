"""A simulated process with a real `SurvivingDriver`: its neighbors, collectives, coordination, reporter and health."""

from typing import Any, cast

import networkx as nx

from decentral.runtime.launch.world import World
from decentral.runtime.survival.building import SurvivalBuilder
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.protocol.surviving_group import SurvivingGroup
from decentral.runtime.survival.protocol.surviving_neighbors import SurvivingNeighbors
from decentral.runtime.transport.connect import LinkGroup, Links
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch
from decentral.runtime.transport.links import FramePool
from tests.fault_schedules.simulation.hosts import Host
from tests.fault_schedules.simulation.process import Process


class Rank(Process):
    """A process that connects as a real rank does, within `use_stand_ins`.

    Args:
        returns: whether it is started for a running job.

    Attributes:
        world: has the process itself in place of a port.
        driver: exists once the process has connected.
    """

    driver: SurvivingDriver

    def __init__(self, host: Host, *, returns: bool) -> None:
        super().__init__(host)
        network = host.network
        transport = network.transport
        size = len(network.graph)
        port = cast("Any", self)
        self.world = World(self.number, size, host.store, None, transport, port, one_machine=False, returns=returns)
        graph = nx.Graph(network.graph)
        graph.remove_edges_from([*graph.edges(transport.vacant)])
        self.group = SurvivingGroup(graph, self.membership, self.readmission.lock)
        if returns:
            self.learn_of_others()

    def on_driver(self, driver: SurvivingDriver) -> None:
        """Note that the process has connected."""
        self.driver = driver


class Builder(SurvivalBuilder):
    """Builds the driver over the links and the membership that a `Rank` has already."""

    @property
    def _rank(self) -> Rank:
        return cast("Rank", self._world.port)

    def connect(self, *_: object) -> Links:
        return Links((LinkGroup({**self._rank.membership.edges}, FramePool()),))

    def build(self, run: RunInfo, links: Links, watch: TransferWatch) -> SurvivingDriver:
        driver = super().build(run, links, watch)
        self._rank.on_driver(driver)
        return driver

    def _build_membership(self, run: RunInfo, links: Links) -> tuple[SurvivingNeighbors, SurvivingGroup]:
        rank = self._rank
        rank.group.grace_s = run.grace_s  # the group is older than the run
        return SurvivingNeighbors(run, links, rank.world.transport, rank.readmission, rank), rank.group
