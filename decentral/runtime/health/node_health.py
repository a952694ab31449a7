"""Joins the parts of `runtime.health` for one rank: its report, and its lines for the user.

The training thread calls the public methods, and the reporter's thread does the periodic work. Nothing here refers to a
model, so the rank's driver may keep a `NodeHealth` without keeping the model alive.
"""

from collections import deque
from collections.abc import Collection

from decentral.config import Transport
from decentral.runtime.coordination.reporter import Reporter
from decentral.runtime.coordination.reports import Activity
from decentral.runtime.events import NodeEvent
from decentral.runtime.health.announcements import Announcements
from decentral.runtime.health.corroboration import Corroboration


class NodeHealth:
    """What one rank knows about its node's part in one run, and what it tells the other nodes and the user.

    Args:
        neighbors: the node's neighbors in the graph.
        has_lines: whether messages travel without the processors that compute, so that a step could hide them.

    Attributes:
        survives: whether the run goes on without failed nodes; see `SurvivingHealth`.
        has_guard: whether the settings and the number of nodes allow a guard against spikes.
        max_refusals: how many spikes in a row the node may have before it counts as diverged.
        companions: the nodes with which this node has last stepped or averaged, itself included; empty if the other
            nodes have stepped or averaged without it.
    """

    survives = False

    def __init__(
        self,
        reporter: Reporter,
        announcements: Announcements,
        transport: Transport,
        neighbors: Collection[int],
        has_lines: bool = False,
    ) -> None:
        self.has_lines = has_lines
        self.reporter = reporter
        self.announcements = announcements
        self.has_guard = transport.max_magnitude is not None and reporter.reports.nodes > 1
        self.max_refusals = transport.max_refusals
        self.companions = tuple(range(reporter.reports.nodes))
        self._undecided_jumps = deque[tuple[Corroboration, str]]()  # each with its description
        reporter.report.neighbors = sorted(neighbors)
        reporter.periodic_tasks += [self._warn_of_spikes, announcements.tell_news]

    def _find_component(self) -> tuple[int, ...]:
        return tuple(range(self.reporter.reports.nodes))

    def list_others(self) -> list[int]:
        """Return the other nodes that train with this node now."""
        return [node for node in self._find_component() if node != self.reporter.node]

    def is_evicted(self) -> bool:
        """Whether the others go on without this node."""
        return False

    def see_average(self, nodes: tuple[int, ...]) -> None:
        """Record which nodes an average of the models covers."""
        self.companions = nodes

    def warn_unless_corroborated(self, question: Corroboration, what: str) -> None:
        """Have all hosts warn of a jump, once it is known that most nodes have not made it; `what` describes it."""
        self._undecided_jumps.append((question, what))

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
                    f"node {self.reporter.node} had a spike, which may have corrupted all models: {what}, and most "
                    "other nodes show nothing like it; with `survive`, such a step is rejected"
                )
                self.announcements.post(line, NodeEvent(line, "spike", {"node": self.reporter.node}))
