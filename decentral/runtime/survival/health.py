"""The health of a rank under `survive`: which nodes train with it, and whether they have the quorum.

The training thread calls the public methods, and the reporter's thread does the periodic work.
"""

from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from time import monotonic

from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.coordination.waits import name_nodes
from decentral.runtime.events import NodeEvent
from decentral.runtime.health.node_health import NodeHealth
from decentral.runtime.launch.world import World
from decentral.runtime.survival.protocol.surviving_neighbors import SurvivingNeighbors
from decentral.runtime.survival.quorum import Quorum
from decentral.runtime.transport.store.errors import StoreError


class SurvivingHealth(NodeHealth):
    """A `NodeHealth` that follows the node's membership, and knows whether the node's part is the job.

    Args:
        neighbors: the node's neighbors in the graph.
        membership: knows which nodes take part.
    """

    survives = True

    def __init__(
        self,
        world: World,
        reporter: Reporter,
        neighbors: Collection[int],
        membership: SurvivingNeighbors,
        quorum: Quorum,
    ) -> None:
        announcements = world.open_announcements()
        if world.returns:
            announcements.pop_news()  # skip what was announced before this rank rejoined
        self._membership = membership
        self._quorum = quorum
        self._neighbors = {*neighbors}
        self._stepped_version = 0  # the membership's `version` at the beginning of the last step
        # The reporter's thread makes these calls, since printing a line only once may wait for the store.
        self._pending_lines = deque[Callable[[], None]]()
        reporter.periodic_tasks += [self._follow_membership, self._tell_lines]
        super().__init__(reporter, announcements, world.transport, neighbors, world.has_lines)
        self.companions = () if membership.is_evicted else membership.find_component()

    def _find_component(self) -> tuple[int, ...]:
        return self._membership.find_component()

    def is_evicted(self) -> bool:
        return self._membership.is_evicted

    @property
    def stands_for_job(self) -> bool:
        """Whether this node and its companions have the quorum, so that their model counts as the job's.

        If the store is gone, any node that is not evicted counts.
        """
        with suppress(StoreError):
            return self._quorum.is_reached(self.companions, self._find_component())
        return bool(self.companions)

    @property
    def is_first_living(self) -> bool:
        """Whether this node has the lowest number among its companions, and they stand for the job."""
        return self.companions[:1] == (self.reporter.node,) and self.stands_for_job

    def report_saved(self) -> None:
        """Note that this node saves the model of its companions as the job's, so that no equal part takes its place."""
        with suppress(StoreError):  # the store is gone
            self._quorum.report_saved(self.companions)

    def finish_as_job(self) -> bool:
        """Return whether this node stands for the job at the end of its training; if so, no other part will."""
        if stands_for_job := self.stands_for_job:
            with suppress(StoreError):  # the store is gone
                self._quorum.report_finished(self.companions)
        return stands_for_job

    def see_step(self) -> None:
        """Note that a step begins. The first one after a return goes to the store at once, for the quorum."""
        version = self._membership.version
        if version > self._stepped_version:
            self._stepped_version = version
            with suppress(StoreError):  # the store is gone
                self._quorum.report_step(self.reporter.node, version)

    def see_average(self, nodes: tuple[int, ...]) -> None:
        """Record which nodes an average of the models covers, and tell the user if some are missing."""
        self.companions = nodes
        if nodes:
            self._pending_lines.append(lambda: self._tell_coverage(nodes))

    def describe_minority(self) -> str:
        """Return words for how few companions this node has, such as `with 1 of 3 nodes`."""
        count = len(self.companions)
        with suppress(StoreError):
            if count:
                return f"with {count} of {count + len(self._quorum.list_missing(self.companions))} nodes"
        return "without the others"

    def _tell_coverage(self, nodes: tuple[int, ...]) -> None:
        if not (missing := self._quorum.list_missing(nodes)):
            return
        total = len(nodes) + len(missing)
        line = f"the average covers {len(nodes)} of {total} nodes, without {name_nodes(missing)}"
        if not self._has_model_of_job(nodes):
            line += (
                "; the missing nodes may still be training beyond a network partition, so this is not the job's model"
            )
        self.announcements.tell(line, NodeEvent(line, "partial_average", {"covered": len(nodes), "nodes": total}))

    def _has_model_of_job(self, nodes: tuple[int, ...]) -> bool:
        return self._quorum.is_reached(nodes, self._find_component())

    def _tell_lines(self) -> None:
        while self._pending_lines:
            tell_line = self._pending_lines.popleft()
            tell_line()

    def _follow_membership(self) -> None:
        """Report the present neighbors, and find out if this part is the job. Its first node updates the voters."""
        if self.reporter.report.activity == Activity.ENDED:
            return
        lost = self._neighbors if self.is_evicted() else self._membership.lost.copy()
        self.reporter.report.neighbors = sorted({*self._neighbors, *self._membership.bridges.copy()} - lost)
        self.reporter.report.lost_neighbors = sorted(self._neighbors & lost)
        component = self._membership.find_component()
        if self.is_evicted():
            return
        if component[0] == self.reporter.node:
            self._quorum.follow(component, monotonic())
        is_whole = len(component) == self.reporter.reports.nodes
        self._membership.update_standing(is_job=is_whole or self._quorum.is_reached(component))
