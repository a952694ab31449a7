"""How nodes agree on the members of an all-reduce, and on the outcome of a pass that a failure has interrupted.

A pass needs no vote. A node that has finished it has a part of every member's gradient, so members differ by at most
one pass, and one that is behind lacks only results that were on their way down the trees.

A node whose links change begins a new *epoch*. Each node that hears of an epoch stops finishing passes, and sends one
`Report` through the graph. All nodes that are connected get the same reports, and draw the same conclusion:

    nothing has changed for the view        they go on in it
    some have another history               these are outdated, and leave, to rejoin with the job's state
    some are one pass behind                their neighbors send them its results; each then begins another epoch
    all are level, and have the quorum      they are the next view, and begin their pass anew

The quorum is more than half of a view, or half with its lowest node. Members whose processes are known to have ended do
not count. It is needed in the view of the last finished pass, and in each view that a node has entered since, where
another may have finished one (dynamic voting; Yeger Lotem, Keidar and Dolev, 1997). So only one side of a partition
goes on.

Nothing here waits. Ranks call it under the lock of the membership.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

from decentral.runtime.survival.protocol.edges import Edge
from decentral.runtime.survival.protocol.notices import Electorate, Report

NO_STATE = -1
"""In place of a number of passes: the node has yet to get the job's state."""


class Member(Protocol):
    """What the views need of a node's `Membership`."""

    node: int
    is_evicted: bool

    @property
    def version(self) -> int: ...

    @property
    def open_edges(self) -> Sequence[Edge]: ...


class View(NamedTuple):
    """The nodes that average their gradients, the same at all of them.

    Attributes:
        neighbors: by member, in ascending order.
        passes: that the job had finished when the view began.
        claims: by member, the microbatches that it has in its gradient for the next of those passes.
    """

    epoch: int
    neighbors: Mapping[int, tuple[int, ...]]
    passes: int
    claims: Mapping[int, tuple[int, ...]]


class Views:
    """One node's part in the agreement. Call `update` whenever the node's links may have changed.

    Args:
        starting: the neighbors of each node that starts the job; empty if this node comes to a running one.

    Attributes:
        view: the last that the node has entered; None while it lacks the job's state.
        links: to the node's neighbors in that view.
        passes: that the job has finished, as far as this node has.
        electorates: of the view in which the last pass has finished, and of those that the node has entered since.
        claims: the microbatches that the node has begun for its next pass.
        is_settled: whether the node may work in its view. It is not from the start of an epoch to a conclusion.
        is_behind: whether others have finished the node's pass, so that it may do so too.
        behind: the links to the neighbors that await the results of the node's last pass.
        is_outdated: whether the node must leave.
        has_quorum: False if the latest reports have shown that the node's part may not go on.
        is_confirmed: whether a quorum is known to have finished the node's last pass, so that it will stand.
    """

    def __init__(self, member: Member, starting: Mapping[int, tuple[int, ...]]) -> None:
        self._member = member
        self._node = member.node
        self._epoch = 0
        self._reports: dict[int, Report] = {}  # of this epoch
        self._edges = self._list_edges()
        self.forget_state()
        if starting:
            self.start(starting)

    def forget_state(self) -> None:
        """Take part in nothing until `resume` or `start`, but pass reports on."""
        self.view: View | None = None
        self.links: dict[int, Edge] = {}
        self.passes = NO_STATE
        self.electorates: list[Electorate] = []
        self.claims: list[int] = []
        self.is_settled = self.is_behind = self.is_outdated = self.is_confirmed = False
        self.behind: list[Edge] = []
        self.has_quorum = True
        self._exits: dict[int, int] = {}

    def start(self, neighbors: Mapping[int, tuple[int, ...]]) -> None:
        """Begin a job in a view on which all its members agree without a message."""
        self.forget_state()
        self.passes = 0
        versions = dict.fromkeys(neighbors, self._member.version)
        self._enter(View(self._epoch, neighbors, 0, dict.fromkeys(neighbors, ())), versions)

    def resume(self, passes: int, electorates: Iterable[Electorate]) -> None:
        """Ask for a place in the next view, with the state and the attributes of a member whose pass is confirmed."""
        self.passes = passes
        self.electorates = [*electorates]
        self.begin_epoch()

    def _list_edges(self) -> dict[int, Edge]:
        edges = [] if self._member.is_evicted else self._member.open_edges
        usable = [edge for edge in edges if edge.is_heard and edge.departure is None]
        return {edge.neighbor: edge for edge in sorted(usable, key=lambda edge: (edge.incarnation, edge.first_round))}

    def update(self) -> None:
        """Begin an epoch if the node's links have changed."""
        if self._member.is_evicted:
            self.forget_state()
        if self._list_edges() != self._edges:
            self.begin_epoch()

    def note_exits(self, read_end: Callable[[int], int], later: Iterable[Electorate]) -> None:
        """Let the exits of members count, unless a node out of reach may go on in a later view that they have left it.

        Args:
            read_end: returns what `Liveness.read_end` has.
            later: the views that any node has entered after this one's last, as the job's store has them.
        """
        exits = {node: end for _, members, _ in self.electorates for node in members if (end := read_end(node))}
        for _, members, versions in later:
            pairs = zip(members, versions, strict=True)
            if any(node not in self._reports and read_end(node) <= version for node, version in pairs):
                exits = {}
        if exits != self._exits:
            self._exits = exits
            self.begin_epoch()

    def begin_epoch(self) -> None:
        """Let all nodes report anew."""
        self._report(self._epoch + 1)
        self._conclude()

    def _report(self, epoch: int) -> None:
        self._epoch = epoch
        self._edges = self._list_edges()
        self.is_settled = self.is_behind = False
        self.behind = []
        linked = tuple(node for node, edge in self.links.items() if self._edges.get(node) is edge)
        report = Report(
            self._node,
            epoch,
            self._member.version,
            tuple(sorted(self._edges)),
            self.passes,
            tuple(self.electorates),
            self.view is not None and linked == self.view.neighbors[self._node],
            self.is_confirmed,
            tuple(self._exits.items()),
            tuple(self.claims),
        )
        self._reports = {self._node: report}
        for edge in self._edges.values():
            edge.send(report)

    def receive(self, report: Report) -> None:
        """Handle a report that a neighbor has sent or passed on."""
        if report.is_confirmed and self.electorates and _name_state(report) == (self.passes, self.electorates[0][0]):
            self.is_confirmed = True  # its sender may have ended by now, and taken the quorum along
        if report.epoch > self._epoch:
            self._report(report.epoch)
        if report.epoch == self._epoch and report.node not in self._reports:
            self._reports[report.node] = report
            for neighbor, edge in self._edges.items():
                if neighbor != report.node and neighbor not in report.neighbors:
                    edge.send(report)
            self._conclude()

    def finish(self) -> bool:
        """Count a pass of which the node has all results; return False if it must wait for a conclusion first."""
        if not (self.is_settled or self.is_behind):
            return False
        self.passes += 1
        del self.electorates[:-1]
        self.claims = []
        self.is_confirmed = False
        if self.is_behind:
            self.abandon_links()
            self.begin_epoch()
        return True

    def abandon_links(self) -> None:
        """Keep the nodes from going on in this view, since this one has skipped some of its messages."""
        self.links = {}

    def _conclude(self) -> None:
        if self.passes == NO_STATE or self._reports[self._node].passes == NO_STATE or not self._has_all_reports():
            return
        neighbors = dict(sorted(self._walk(lambda report: report.passes != NO_STATE)))
        reports = {node: self._reports[node] for node in neighbors}
        best = max(reports.values(), key=lambda report: (report.electorates[-1][0], report.passes))
        level = {node for node, report in reports.items() if _name_state(report) == _name_state(best)}
        behind = {node for node, report in reports.items() if _is_one_behind(report, best)}
        if self._is_unchanged(neighbors, reports.values()):
            self.is_settled = self.has_quorum = True
            self.is_confirmed |= not behind
        elif len(level) + len(behind) < len(reports):
            self.is_outdated = self._node not in level | behind
        elif behind:
            self.is_behind = self._node in behind
            self.behind = [edge for node, edge in self._edges.items() if node in behind and not self.is_behind]
        elif _has_quorum(reports):
            versions = {node: report.version for node, report in reports.items()}
            self._enter(View(self._epoch, neighbors, self.passes, _grant_claims(reports)), versions)
        else:
            self.has_quorum = False

    def _walk(self, is_on_path: Callable[[Report], bool]) -> Iterator[tuple[int, tuple[int, ...]]]:
        """Yield each node that a path of some reports connects with this one, and its neighbors among them."""
        reports = self._reports
        found = [self._node]
        known = {self._node}
        for node in found:
            neighbors = tuple(each for each in reports[node].neighbors if each in reports and is_on_path(reports[each]))
            yield node, neighbors
            found += [other for other in neighbors if other not in known]
            known.update(neighbors)

    def _has_all_reports(self) -> bool:
        """Return whether all nodes that this one is connected with have reported.

        If only one end names a link, the other is about to notice a change, and to begin another epoch.
        """
        reports = self._reports
        return all(
            neighbors == reports[node].neighbors and all(node in reports[other].neighbors for other in neighbors)
            for node, neighbors in self._walk(lambda _: True)
        )

    def _is_unchanged(self, neighbors: Mapping[int, tuple[int, ...]], reports: Iterable[Report]) -> bool:
        view = self.view
        if view is None or neighbors != view.neighbors:
            return False
        return all(report.is_intact and report.electorates[-1][0] == view.epoch for report in reports)

    def _enter(self, view: View, versions: Mapping[int, int]) -> None:
        self.view = view
        self.links = {node: self._edges[node] for node in view.neighbors[self._node] if node in self._edges}
        self.electorates.append((view.epoch, [*versions], [*versions.values()]))
        self.claims = [*view.claims[self._node]]
        self.is_settled = self.has_quorum = self.is_confirmed = True


def _name_state(report: Report) -> tuple[int, int]:
    """Return what is equal at two nodes only if they have applied the same gradients: a pass, and its view."""
    return report.passes, report.electorates[0][0] if report.electorates else -1


def _is_one_behind(report: Report, best: Report) -> bool:
    """Return whether a node is within the pass that another has finished last, in a view that neither has left."""
    epoch, members, _ = report.electorates[-1]
    return report.passes + 1 == best.passes and epoch == best.electorates[-1][0] and report.node in members


def _has_quorum(reports: Mapping[int, Report]) -> bool:
    exits = dict(sorted((node, end) for report in reports.values() for node, end in report.exits))  # the latest holds
    electorates = {each[0]: each for report in reports.values() for each in report.electorates}
    for _, members, versions in electorates.values():
        present = [node for node in members if node in reports]
        pairs = zip(members, versions, strict=True)
        absent = [node for node, version in pairs if node not in reports and exits.get(node, 0) <= version]
        if absent and (len(present), -min(present, default=0)) < (len(absent), -min(absent)):
            return False
    return True


def _grant_claims(reports: Mapping[int, Report]) -> dict[int, tuple[int, ...]]:
    """Return the claims that hold. A node that was cut off for a while loses its own if another has taken one over."""
    granted: dict[int, tuple[int, ...]] = {}
    taken: set[int] = set()
    for node, report in reports.items():
        granted[node] = tuple(report.claims) if taken.isdisjoint(report.claims) else ()
        taken.update(granted[node])
    return granted
