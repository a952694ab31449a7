"""Joins the parts of `runtime.health` for one rank: its report, its lines for the user, and the quorum.

The training thread calls the public methods, and the reporter's thread does the periodic work. Nothing here refers to a
model, so the rank's driver may keep a `NodeHealth` without keeping the model alive.
"""

from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from time import monotonic

from decentral.config import Transport
from decentral.runtime.coordination.quorum import Quorum
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.coordination.waits import name_nodes
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.health.corroboration import Corroboration
from decentral.runtime.transport.store.errors import StoreError
from decentral.runtime.transport.survival.surviving_neighbors import SurvivingNeighbors


class NodeHealth:
    """What one rank knows about its node's part in one run, and what it tells the other nodes and the user.

    Args:
        neighbors: the node's neighbors in the graph.
        membership: knows which nodes take part; None unless the run survives failures.
        has_lines: whether messages travel without the processors that compute, so that a step could hide them.

    Attributes:
        survives: whether the run goes on without failed nodes.
        has_guard: whether the settings and the number of nodes allow a guard against spikes.
        max_refusals: how many spikes in a row the node may have before it counts as diverged.
        companions: the nodes with which this node has last stepped or averaged, itself included; empty if the other
            nodes have stepped or averaged without it.
    """

    def __init__(
        self,
        reporter: Reporter,
        announcements: Announcements,
        quorum: Quorum,
        transport: Transport,
        neighbors: Collection[int],
        membership: SurvivingNeighbors | None,
        has_lines: bool = False,
    ) -> None:
        self.has_lines = has_lines
        self.reporter = reporter
        self.announcements = announcements
        self.survives = membership is not None
        self.has_guard = transport.max_magnitude is not None and reporter.reports.nodes > 1
        self.max_refusals = transport.max_refusals
        self.companions = () if membership and membership.is_left_out else self._find_cohort(membership)
        self._quorum = quorum
        self._stepped_version = 0  # the membership's `version` at the beginning of the last step
        self._neighbors = {*neighbors}
        self._membership = membership
        self._undecided_jumps = deque[tuple[Corroboration, str]]()  # each with its description
        # The reporter's thread makes these calls, since printing a line only once may wait for the store.
        self._pending_lines = deque[Callable[[], None]]()
        reporter.report.neighbors = sorted(neighbors)
        reporter.periodic_tasks += [
            self._follow_membership,
            self._warn_of_spikes,
            self._tell_lines,
            announcements.tell_news,
        ]

    def _find_cohort(self, membership: SurvivingNeighbors | None) -> tuple[int, ...]:
        return tuple(range(self.reporter.reports.nodes)) if membership is None else membership.find_cohort()

    def list_others(self) -> list[int]:
        """Return the other nodes that train with this node now."""
        return [node for node in self._find_cohort(self._membership) if node != self.reporter.node]

    def is_left_out(self) -> bool:
        """Whether the others go on without this node."""
        return self._membership is not None and self._membership.is_left_out

    def warn_unless_corroborated(self, question: Corroboration, what: str) -> None:
        """Have all hosts warn of a jump, once it is known that most nodes have not made it; `what` describes it."""
        self._undecided_jumps.append((question, what))

    @property
    def stands_for_job(self) -> bool:
        """Whether this node and its companions have the quorum, so that their model counts as the job's.

        If the store is gone, any node that is not left out counts.
        """
        with suppress(StoreError):
            return self._quorum.is_reached(self.companions, self._find_cohort(self._membership))
        return bool(self.companions)

    @property
    def is_first_living(self) -> bool:
        """Whether this node has the lowest number among its companions, and they stand for the job."""
        return self.companions[:1] == (self.reporter.node,) and self.stands_for_job

    def finish_as_job(self) -> bool:
        """Return whether this node stands for the job at the end of its training; if so, no other part will."""
        if stands_for_job := self.stands_for_job:
            with suppress(StoreError):  # the store is gone
                self._quorum.report_finished(self.companions)
        return stands_for_job

    def see_step(self) -> None:
        """Note that a step begins. The first one after a return goes to the store at once, for the quorum."""
        version = 0 if self._membership is None else self._membership.version
        if version > self._stepped_version:
            self._stepped_version = version
            with suppress(StoreError):  # the store is gone
                self._quorum.report_step(self.reporter.node, version)

    def see_average(self, nodes: tuple[int, ...]) -> None:
        """Record which nodes an average of the models covers, and tell the user if some are missing."""
        self.companions = nodes
        if self.survives and nodes:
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
        line = f"the average covers {len(nodes)} of {len(nodes) + len(missing)} nodes, without {name_nodes(missing)}"
        if not self._quorum.is_reached(nodes, self._find_cohort(self._membership)):
            line += "; those may train on beyond a partition, so it is not the job's model"
        self.announcements.tell(line, line)

    def _tell_lines(self) -> None:
        while self._pending_lines:
            tell_line = self._pending_lines.popleft()
            tell_line()

    def _follow_membership(self) -> None:
        """Report the present neighbors, and find out if this part is the job. Its first node updates the voters."""
        if self._membership is None or self.reporter.report.activity == Activity.ENDED:
            return
        lost = self._neighbors if self.is_left_out() else self._membership.lost.copy()
        self.reporter.report.neighbors = sorted({*self._neighbors, *self._membership.bridges.copy()} - lost)
        self.reporter.report.lost_neighbors = sorted(self._neighbors & lost)
        cohort = self._membership.find_cohort()
        if self.is_left_out():
            return
        if cohort[0] == self.reporter.node:
            self._quorum.follow(cohort, monotonic())
        is_whole = len(cohort) == self.reporter.reports.nodes
        self._membership.update_standing(is_job=is_whole or self._quorum.is_reached(cohort))

    def _warn_of_spikes(self) -> None:
        """Decide the waiting jumps in their order, and post a warning for each spike that began at this node."""
        is_final = self.reporter.report.activity == Activity.ENDED
        while self._undecided_jumps:
            corroboration, what = self._undecided_jumps[0]
            is_corroborated = corroboration.decide(is_final=is_final)
            if is_corroborated is None:
                return
            self._undecided_jumps.popleft()
            if not is_corroborated and corroboration.is_first:
                line = (
                    f"node {self.reporter.node} has had a spike, which may have spoiled all models: {what}, and most "
                    "others show nothing like it; with `survive` such a step is refused"
                )
                self.announcements.post(line, line)
