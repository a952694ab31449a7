"""The part of a node's `Membership` that ends links.

A node gives up a neighbor whose link breaks, whose heartbeats end, or whose message it refuses, and tells it so. That
one is then left out, and tells its other neighbors. A node that lags leaves by itself, and begins no further exchange:
so both ends of each edge leave out the same ones, and the mean of all models stays as it is.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Generic, TypeVar

import networkx as nx

from decentral.config import Transport
from decentral.runtime.transport.links import NO_ANSWER
from decentral.runtime.transport.survival.activity import Activity, compute_silence_s
from decentral.runtime.transport.survival.bridges import Bridges
from decentral.runtime.transport.survival.edges import Edge, LinkRecord, Listener
from decentral.runtime.transport.survival.notices import (
    Departure,
    ExchangeId,
    Expulsion,
    Failure,
    Heartbeat,
    Notice,
    Proposal,
    Rumor,
)
from decentral.runtime.transport.survival.partitions import Census

E = TypeVar("E", bound=Edge)


class Losses(Generic[E]):
    """Which neighbors of one node take part, and whether it does itself. It is left out until `start` or a return.

    Attributes:
        edges: by neighbor, the last link that the node has used.
        bridges: its links to nodes that are no neighbors in the graph.
        lost: neighbors that the node goes on without. Only the calls of its own steps change this, never a notice.
        quarantined: neighbors with which it does not link again.
        keeps_state: whether the node, if it is left out, comes back with its own state.
        departure: the line that says why the node was last left out.
        round: the current one, for the user; in an asynchronous run, the node's own step.
        tick_s: seconds between two calls of `tick`.
        on_proposal: called with each notice for the `RoundAgreement`.
    """

    def __init__(
        self,
        node: int,
        graph: nx.DiGraph,
        transport: Transport,
        clock: Callable[[], float],
        listener: Listener,
        bridges: Bridges,
    ) -> None:
        self.node = node
        self.neighbors = sorted({*nx.all_neighbors(graph, node)} - {node})
        self._transport = transport
        self._listener = listener
        self._nodes = len(graph)
        self.activity = Activity(transport, clock)
        self._census = Census(graph, transport)
        self.bridges = bridges
        self._silence_s = compute_silence_s(transport)
        self.tick_s = self._silence_s / 10
        self.incarnation = 0
        self.round = 0
        self.is_left_out = True
        self.keeps_state = False
        self.departure = ""
        self.edges: dict[int, E] = {}
        self._new_edges: dict[int, E] = {}  # whose first round has not come
        self.lost = {*self.neighbors}
        self.quarantined = set[int]()
        self._unforgotten: list[int] = []
        self._refusals: Counter[int] = Counter()
        self._is_admitting = False
        self._census_due_s = inf
        self.on_proposal: Callable[[E, Proposal], None] = lambda *_: None

    def start(self, edges: Iterable[E]) -> None:
        """Take part from the beginning of the run, with the neighbors that do."""
        for edge in edges:
            edge.heard_s = self.activity.read_clock() + self._transport.connect_timeout_s  # it may still be linking
            self.edges[edge.neighbor] = edge
        self.lost.difference_update(self.edges)
        self.is_left_out, self._unforgotten = False, sorted(self.lost)

    @property
    def open_edges(self) -> list[E]:
        """The links that this node has not closed, new ones too."""
        return [edge for edge in (*self.edges.values(), *self._new_edges.values()) if edge.is_open]

    def is_first(self) -> bool:
        """Whether this node has the lowest number among those that it is connected with, as far as it has heard."""
        return self._census.is_first(self.node)

    def find_cohort(self) -> tuple[int, ...]:
        """Return the nodes that train together with this one, which is among them, as far as it has heard."""
        return self._census.find_cohort(self.node)

    def tick(self) -> None:
        """Send heartbeats, and give up the neighbors that are silent or too late."""
        now_s = self.activity.read_clock()
        for edge in self.open_edges:
            is_late = self.activity.has_waited_too_long(edge.neighbor, edge.heartbeat, self._nodes)
            if now_s - edge.heard_s >= self._silence_s or (is_late and edge is self.edges.get(edge.neighbor)):
                self.give_up(edge, NO_ANSWER)
            else:
                edge.send(self.activity.build_heartbeat(edge.neighbor))

    def receive(self, edge: E, notice: Notice | None) -> None:
        """Handle a neighbor's notice; with None, the end of its notices, which the link's messages may outlast."""
        if not edge.is_open:
            return
        edge.heard_s = inf if notice is None else self.activity.read_clock()
        match notice:
            case Heartbeat():
                edge.heartbeat = notice
                self.leave_if_lagging(notice.awaited, notice.waited_s)
            case Expulsion():
                self._depart(notice.line, keeps_state=False)
            case Departure():
                edge.departure = notice
                self._end_hopeless_wait()
            case Failure():
                edge.has_failed = True
                self._listener.on_failure(notice)
            case Rumor():
                self._spread(notice)
            case Proposal():
                self.on_proposal(edge, notice)

    def begin_exchange(self, exchange: ExchangeId) -> None:
        """Prepare for an exchange, before anything of it is sent."""
        self.drop_all() if self.is_left_out else self.activity.begin_exchange(exchange)

    def begin_wait(self, neighbor: int, exchange: ExchangeId, allowed_s: float) -> None:
        """Wait for a neighbor's part of an exchange; its link is closed if that is in vain."""
        self.activity.begin_wait(neighbor, exchange, allowed_s)
        self._end_hopeless_wait()

    def _end_hopeless_wait(self) -> None:
        if (wait := self.activity.wait) is not None:
            edge = self.edges[wait.neighbor]
            if edge.departure is not None and edge.departure.begun < wait.exchange:
                self.give_up(edge, None)

    def end_wait(self, is_complete: bool) -> None:
        """Wait no longer."""
        if self.activity.wait is not None:
            self.edges[self.activity.wait.neighbor].exchanges += is_complete
            self.activity.end_wait()

    def give_up(self, edge: E, reason: str | None) -> None:
        """Close a link and leave its neighbor out, ahead of `lose`; without a reason if it has left by itself."""
        if not edge.is_open:
            return
        is_needless = edge.departure is not None and not edge.departure.line
        if not self.is_left_out and not edge.has_failed and not is_needless:
            line = edge.departure.line if edge.departure else self._describe(edge.neighbor, reason)
            self._listener.on_left_out(edge.neighbor, edge.incarnation, line)
            if reason is not None:
                edge.send(Expulsion(line))
            if self._new_edges.get(edge.neighbor, edge) is edge:  # else it is back already
                self._spread(self._census.build_rumor(edge.neighbor, is_gone=True))
        self._close(edge)

    def lose(self, neighbor: int, reason: str) -> None:
        """Go on without a neighbor whose link has failed.

        Raises:
            LostNeighborError: the graph has fallen apart, and that ends the run.
        """
        if neighbor not in self.lost:
            self.give_up(self.edges[neighbor], reason)
            self._drop(neighbor)
            self._check_connected()

    def refuse(self, faults: Mapping[int, str], others: int = 0) -> None:
        """Go on without neighbors that have sent something wrong, while `others` have not; raises as `lose` does."""
        if len(faults) > max(others, 1):  # then it is this node that is wrong
            self.leave("it refused what most neighbors sent")
        most = self._transport.max_refusals
        for neighbor, fault in faults.items():
            self._refusals[neighbor] += not self.is_left_out
            if (count := self._refusals[neighbor]) >= most:
                self.quarantined.add(neighbor)
            self.lose(neighbor, f"node {self.node} refused its message ({count} of at most {most}): {fault}")

    def _close(self, edge: E) -> None:
        if edge.is_open:
            edge.is_open = False
            edge.close()
        if self._new_edges.get(edge.neighbor) is edge:
            del self._new_edges[edge.neighbor]

    def _drop(self, neighbor: int) -> None:
        if neighbor not in self.lost:
            self.lost.add(neighbor)
            self.bridges.weights.pop(neighbor, None)
            self._unforgotten.append(neighbor)
            edge = self.edges[neighbor]
            keeps_state = self.keeps_state or not self.is_left_out
            record = LinkRecord(self.node, self.incarnation, neighbor, edge.incarnation, edge.exchanges, keeps_state)
            self._listener.on_link_closed(record)
            self._close(edge)

    def drop_all(self) -> None:
        """Close all links, whose neighbors then go on without this node."""
        self.activity.end_wait()
        for neighbor in self.edges:
            self._drop(neighbor)
        for edge in self.open_edges:
            self._close(edge)

    def pop_lost_neighbors(self) -> list[int]:
        """Return the neighbors lost since the last call, which the method is to forget before its next step."""
        neighbors = self._unforgotten
        self._unforgotten = []
        return neighbors

    def leave(self, reason: str, keeps_state: bool = False) -> None:
        """Let the others go on without this node, unless they do already."""
        if not self.is_left_out:
            self._depart(self._describe(self.node, reason), keeps_state)

    def leave_too(self, line: str) -> None:
        """Leave since another rank of this node is left out, for the reason that its line gives."""
        if not self.is_left_out:
            self._depart(line, keeps_state=True)  # that rank may need a neighbor's, and then all take one

    def leave_if_lagging(self, awaited: ExchangeId, waited_s: float) -> None:
        """Leave if another node has waited too long for this one's step."""
        if self.activity.lags(awaited, waited_s):
            reason = f"it lags, with a step that has taken {self.activity.busy_s:.1f} s so far"
            self.leave(reason, keeps_state=self._transport.late == "skip")

    def _depart(self, line: str, keeps_state: bool) -> None:
        self.keeps_state = keeps_state
        if not self.is_left_out:
            self.is_left_out = True
            self._is_admitting = False
            self.departure = line
            self._listener.on_left_out(self.node, self.incarnation, line)
            self.note(self._census.build_rumor(self.node, is_gone=True))
            for edge in self.open_edges:
                edge.send(Departure(line, self.activity.begun))

    def _describe(self, node: int, reason: str | None) -> str:
        return f"node {node} is left out in round {self.round}: {reason}"

    def note(self, rumor: Rumor) -> bool:
        """Take note of a rumor without passing it on; return whether it is new."""
        if is_new := self._census.add(rumor):
            self._listener.on_rumor(rumor)
        return is_new

    def _spread(self, rumor: Rumor) -> None:
        if not self.note(rumor):
            return
        if rumor.node == self.node and not self.is_left_out:
            self.note(rumor := self._census.build_rumor(self.node, is_gone=False))
        self._census_due_s = self.activity.read_clock() + self._silence_s  # by then a false one is answered
        for edge in self.open_edges:
            edge.send(rumor)

    def _check_connected(self) -> None:
        self._census_due_s = inf
        if not self.is_left_out and (parts := self._census.describe_partition()):
            self._listener.on_partition(*parts)
