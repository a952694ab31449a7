"""Builds the driver of `tree-allreduce` under `survive`, in which the views say which part of the job is the job."""

from collections.abc import Collection
from functools import partial
from threading import Lock
from typing import Any

from decentral.runtime.events import NodeEvent
from decentral.runtime.launch.world import World
from decentral.runtime.survival.building import SurvivalBuilder
from decentral.runtime.survival.driver import SurvivingDriver
from decentral.runtime.survival.health import SurvivingHealth
from decentral.runtime.survival.protocol.liveness import Recorder
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.rank_edge import RankEdge
from decentral.runtime.survival.protocol.readmission import Readmission
from decentral.runtime.survival.quorum import Quorum
from decentral.runtime.survival.trees.exact_return import ExactReadmission
from decentral.runtime.survival.trees.view_keeper import ViewKeeper
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.control_links import Receive
from decentral.runtime.transport.frames import RunInfo
from decentral.runtime.transport.gpu.transfer_watch import TransferWatch


class _ViewQuorum(Quorum):
    def __init__(self, world: World, keeper: ViewKeeper) -> None:
        super().__init__(world.store, world.starting_nodes)
        self.keeper = keeper

    def is_reached(self, nodes: Collection[int], component: Collection[int] = ()) -> bool:  # noqa: ARG002
        return bool(nodes) and self.keeper.views.has_quorum


class _ViewHealth(SurvivingHealth):
    _quorum: _ViewQuorum

    @property
    def stands_for_job(self) -> bool:
        """Whether the node's last step stands. It may be cut off without knowing it, so it asks the others."""
        return self._quorum.keeper.confirm()

    def _has_model_of_job(self, nodes: tuple[int, ...]) -> bool:
        # This is asked late, when the others may have ended and taken the quorum along.
        return self._quorum.keeper.views.is_confirmed or super()._has_model_of_job(nodes)


class _ViewRecorder(Recorder):
    def on_partition(self, number: int, event: NodeEvent) -> None:
        """Say nothing of parts that train on. One at most does, and the others say that they wait."""


class TreeSurvivalBuilder(SurvivalBuilder):
    """A `SurvivalBuilder` whose nodes agree on views."""

    spare_rounds = 0  # a node that rejoins links while its neighbor pauses
    recorder_class = _ViewRecorder
    health_class = _ViewHealth

    def build(self, run: RunInfo, links: Links, watch: TransferWatch) -> SurvivingDriver:
        driver = super().build(run, links, watch)
        self._keeper.start(driver.membership)
        return driver

    def _build_quorum(self) -> Quorum:
        return _ViewQuorum(self._world, self._keeper)

    def _build_readmission(
        self, run: RunInfo, membership: Membership[RankEdge], lock: Lock, receive: Receive, *others: Any
    ) -> Readmission:
        starting = [] if self.is_returning else sorted(self._world.starting_nodes)
        graph = self._topology.graph.subgraph(starting)
        neighbors = {node: tuple(sorted({*graph[node]} - {node})) for node in starting}
        keeper = self._keeper = ViewKeeper(self._world, self._epoch, membership, lock, neighbors)
        return ExactReadmission(keeper, run, membership, lock, partial(keeper.mail.receive, receive), *others)
