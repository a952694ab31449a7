"""What one rank knows and tells of its node's place in a run. It refers to no model, so its driver may keep it."""

from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress

from decentral.config import Transport
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.health.corroboration import Corroboration
from decentral.runtime.health.quorum import Quorum
from decentral.runtime.health.reporter import Reporter
from decentral.runtime.health.reports import Activity
from decentral.runtime.transport.survival.surviving_neighbors import SurvivingNeighbors


class NodeHealth:
    """The report, the announcements and the quorum of one rank in one run.

    Args:
        neighbors: of the node in the graph.
        membership: None unless the run survives failures.

    Attributes:
        companions: the nodes with which this one has last stepped or averaged, itself included; none if the others
            have done that without it.
    """

    def __init__(
        self,
        reporter: Reporter,
        announcements: Announcements,
        quorum: Quorum,
        transport: Transport,
        neighbors: Collection[int],
        membership: SurvivingNeighbors | None,
    ) -> None:
        self.reporter = reporter
        self.announcements = announcements
        self.survives = membership is not None
        self.has_guard = transport.max_magnitude is not None and reporter.reports.nodes > 1
        self.max_refusals = transport.max_refusals
        self.companions = () if membership and membership.is_left_out else self._find_cohort(membership)
        self._quorum = quorum
        self._neighbors = {*neighbors}
        self._membership = membership
        self._questions = deque[tuple[Corroboration, str]]()
        self._lines = deque[Callable[[], None]]()  # for the reporter's thread, since a claim may wait for the store
        reporter.report.neighbors = sorted(neighbors)
        reporter.periodic_tasks += [
            self._follow_membership,
            self._answer_questions,
            self._tell_lines,
            announcements.tell_news,
        ]

    def _find_cohort(self, membership: SurvivingNeighbors | None) -> tuple[int, ...]:
        return tuple(range(self.reporter.reports.nodes)) if membership is None else membership.find_cohort()

    def list_others(self) -> list[int]:
        """Return the other nodes that train with this one now."""
        return [node for node in self._find_cohort(self._membership) if node != self.reporter.node]

    def is_left_out(self) -> bool:
        """Whether the others go on without this node."""
        return self._membership is not None and self._membership.is_left_out

    def warn_unless_corroborated(self, question: Corroboration, what: str) -> None:
        """Have all hosts warn of a jump, once it is known that this node alone has made it."""
        self._questions.append((question, what))

    @property
    def stands_for_job(self) -> bool:
        """Whether the model of this node and its companions is the job's."""
        with suppress(RuntimeError):
            return self._quorum.is_reached(self.companions)
        return bool(self.companions)

    @property
    def is_first_living(self) -> bool:
        """Whether this node is the first of those that stand for the job."""
        return self.companions[:1] == (self.reporter.node,) and self.stands_for_job

    def see_average(self, nodes: tuple[int, ...]) -> None:
        """Note which nodes an average covers, and say so if some are missing."""
        self.companions = nodes
        if self.survives and nodes:
            self._lines.append(lambda: self._tell_coverage(nodes))

    def describe_minority(self) -> str:
        """Say with how few nodes this one is, as `with 1 of 3 nodes`."""
        count = len(self.companions)
        with suppress(RuntimeError):
            if count:
                return f"with {count} of {count + len(self._quorum.list_missing(self.companions))} nodes"
        return "without the others"

    def _tell_coverage(self, nodes: tuple[int, ...]) -> None:
        if not (missing := self._quorum.list_missing(nodes)):
            return
        names = f"node{'s' * (len(missing) > 1)} {', '.join(map(str, missing[:8]))}{', ...' * (len(missing) > 8)}"
        line = f"the average covers {len(nodes)} of {len(nodes) + len(missing)} nodes, without {names}"
        if not self._quorum.is_reached(nodes):
            line += "; those may train on beyond a partition, so it is not the job's model"
        self.announcements.tell(line, line)

    def _tell_lines(self) -> None:
        while self._lines:
            self._lines.popleft()()

    def _follow_membership(self) -> None:
        if self._membership is None or self.reporter.report.activity == Activity.ENDED:
            return
        lost = self._neighbors if self.is_left_out() else self._membership.lost.copy()
        self.reporter.report.neighbors = sorted({*self._neighbors, *self._membership.bridges.copy()} - lost)
        self.reporter.report.lost_neighbors = sorted(self._neighbors & lost)
        cohort = self._membership.find_cohort()
        if cohort[0] == self.reporter.node and not self.is_left_out():
            self._quorum.follow(cohort)

    def _answer_questions(self) -> None:
        is_final = self.reporter.report.activity == Activity.ENDED
        while self._questions and (answer := self._questions[0][0].decide(is_final=is_final)) is not None:
            question, what = self._questions.popleft()
            if not answer and question.is_first:
                line = (
                    f"node {self.reporter.node} has had a spike, which may have spoiled all models: {what}, and most "
                    "others show nothing like it; with `survive` such a step is refused"
                )
                self.announcements.post(line, line)
