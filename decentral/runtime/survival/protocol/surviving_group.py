"""Collectives of the living nodes under `survive`, over the links for collectives that their memberships hold."""

from collections import deque
from collections.abc import Collection
from threading import Condition, Lock
from time import monotonic
from typing import Any, NamedTuple

import networkx as nx
import torch
from torch import Tensor

from decentral.runtime.survival.protocol.activity import RESPONSE_S
from decentral.runtime.survival.protocol.membership import Membership
from decentral.runtime.survival.protocol.notices import EVERY_EXCHANGE
from decentral.runtime.survival.protocol.rank_edge import RankEdge
from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.control_links import ControlLink
from decentral.runtime.transport.groups.collectives import ProcessGroup
from decentral.runtime.transport.groups.graph_group import LOOK_S, NO_ARRIVAL, GraphGroup, SkippedOperationError
from decentral.runtime.transport.groups.spanning_tree import Adjacency, split_into_pieces
from decentral.runtime.transport.link_errors import ExcludedRankError
from decentral.runtime.transport.links import CLOSED, NO_ANSWER, BrokenLinkError

_ALL_OPERATIONS = 2**62  # more operations than any round has


class Summand(NamedTuple):
    """A piece of the vector that a member of a `SteppingGroup` has sent."""

    segment: int
    piece: Tensor


class SurvivingGroup(GraphGroup):
    """Process group of the nodes that are connected to this one. Operations are numbered in each round.

    Args:
        graph: of all nodes; vacant nodes have no edges in it.
        lock: held during every call of the membership.
        grace_s: the part of each timeout that is for slow links, and that a node which is stuck does not get.

    Attributes:
        summands: by link, the unread pieces that a member of a `SteppingGroup` has sent.
        has_summand: guards `summands`, and is notified of each new one.
    """

    def __init__(self, graph: nx.Graph, membership: Membership[RankEdge], lock: Lock, grace_s: float = 0.0) -> None:
        super().__init__(membership.node, graph.adj, Links())
        self._membership = membership
        self._lock = lock
        self.grace_s = grace_s
        self._edges: dict[ControlLink, RankEdge] = {}
        self.summands: dict[ControlLink, deque[Summand]] = {}
        self.has_summand = Condition()

    @property
    def round(self) -> int:
        """The present round; in an asynchronous run, the number of the segment."""
        return self._passed[0]

    def begin_round(self, round: int) -> None:
        self._passed = round, 0

    def skip_round(self, round: int) -> None:
        self._passed = round, _ALL_OPERATIONS
        self._key = self._passed  # which may be earlier than before, after a return from a minority

    def receive(self, link: ControlLink, fields: list[Any], data: Tensor) -> None:
        if fields[:1] == ["summand"]:
            with self.has_summand:
                self.summands.setdefault(link, deque()).append(Summand(fields[1], data))
                self.has_summand.notify_all()
        else:
            super().receive(link, fields, data)

    def _perform(self, x: Tensor, timeout_s: float, is_broadcast: bool = False) -> Tensor:
        _, operations = self._passed
        if operations >= _ALL_OPERATIONS and not self._membership.is_evicted:
            raise SkippedOperationError("it has just rejoined, or has skipped a part of this measurement")
        try:
            with self._membership.activity.join_collective():
                return super()._perform(x, timeout_s, is_broadcast)
        except SkippedOperationError:
            # Skip the rest of the round too: nodes that skip in different places would sum different things.
            self._tell_neighbors(["skipping", *self._key])
            self.skip_round(self.round)
            raise

    def list_usable_links(self, done: Collection[int] = ()) -> dict[int, ControlLink]:
        """Return the links of the neighbors that take part in this round, and give up those whose link has broken.

        Args:
            done: neighbors that have the result of the present operation, and so may have closed their links.

        Raises:
            BrokenLinkError: a neighbor ends the run.
            ExcludedRankError: this node is evicted.
        """
        with self._lock:
            edges = [edge for edge in self._membership.open_edges if edge.first_round <= max(self.round, 0)]
        for edge in edges:
            if edge.collective.has_ended.is_set() and edge.neighbor not in done and edge.departure is None:
                edge.has_ended.wait(RESPONSE_S)  # its last notices say why; it may have left this node out
                self._give_up(edge, CLOSED)
        if any(edge.has_failed for edge in (*edges, *self._membership.edges.copy().values())):
            raise BrokenLinkError("another node failed")
        if self._membership.is_evicted:
            raise ExcludedRankError("the others continue without this node")
        self._edges = {edge.collective: edge for edge in edges}
        for by_link in (self.arrivals, self.summands):
            for link in list(by_link):  # a copy, since the threads of links add entries
                if link.has_ended.is_set():
                    del by_link[link]
        return {link.neighbor: link for link in self._edges if self._is_usable(link)}

    def _give_up(self, edge: RankEdge, reason: str) -> None:
        with self._lock:
            if not self._membership.is_evicted:
                self._membership.give_up(edge, reason)

    def _is_usable(self, link: ControlLink) -> bool:
        edge = self._edges[link]
        return super()._is_usable(link) and edge.is_open and edge.departure is None

    def _update_links(self, done: Collection[int]) -> None:
        """Follow the membership's links: tell new neighbors all changed adjacencies, and spread this node's own."""
        known_links = set(self._control_links.values())
        self._control_links = self.list_usable_links(done)
        for link in set(self._control_links.values()) - known_links:
            for node, adjacency in self._adjacencies.items():
                if adjacency.version:
                    link.send(["links", node, *adjacency])
        self._spread(self._node, self._adjacencies[self._node])

    def _spread(self, node: int, adjacency: Adjacency) -> None:
        # A node knows its own links best. A higher version of them may stem from an earlier process of this node.
        if node == self._node and adjacency >= self._adjacencies[node]:
            neighbors = tuple(sorted(self._control_links))
            if adjacency.neighbors != neighbors:
                adjacency = Adjacency(adjacency.version + 1, neighbors)
        super()._spread(node, adjacency)

    def _on_awaited(self, waited_s: float) -> None:
        with self._lock:
            self._membership.leave_if_lagging(EVERY_EXCHANGE, waited_s)

    def _check_neighbors(self, mail: Any, timeout_s: float) -> None:
        super()._check_neighbors(mail, timeout_s - self.grace_s)

    def on_overdue(self, late: list[int], waited_s: float, timeout_s: float) -> None:
        """Give up the late neighbors that are stuck; others may wait for a chain of nodes, each for a timeout."""
        for edge in self._edges.values():
            if edge.neighbor in late and edge.heartbeat.is_stuck:
                self._give_up(edge, NO_ANSWER)
        if waited_s > len(self._adjacencies) * timeout_s + self.grace_s:
            raise SkippedOperationError(NO_ANSWER)

    def close(self) -> None:
        """Do nothing, since the membership closes the links."""


class SteppingGroup(ProcessGroup):
    """Averages among a few nodes of an asynchronous run that are all neighbors, as far as they still step.

    In each step a member sends its vector to all other members. A member that has made all steps of the segment is
    recognized by its waiting in a collective of all nodes, and is not waited for.

    Args:
        world: the group of all nodes, whose links this group shares.
    """

    name = "links of the group"

    def __init__(self, world: SurvivingGroup, node: int, members: tuple[int, ...]) -> None:
        self._world = world
        self._node = node
        self._members = members

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        x.copy_(torch.stack(self._gather(x, timeout_s)).sum(0))

    def average(self, x: Tensor, out: Tensor, ranks: int, timeout_s: float) -> None:  # noqa: ARG002
        """Write the mean over the members that take part into `out`. After an error, `out` holds `x`."""
        out.copy_(x)
        torch.mean(torch.stack(self._gather(out, timeout_s)), 0, out=out)

    def _gather(self, x: Tensor, timeout_s: float) -> list[Tensor]:
        """Return the vectors of the members that take part, in the order of their numbers."""
        vectors = {self._node: x}
        pieces = split_into_pieces(x.clone())
        links = [link for neighbor, link in self._world.list_usable_links().items() if neighbor in self._members]
        for link in filter(self._is_stepping, links):
            for piece in pieces:
                link.send(["summand", self._world.round], piece)
        for link in links:
            if received := self._receive(link, len(pieces), timeout_s):
                vectors[link.neighbor] = torch.cat(received).view(x.dtype)
        return [vectors[node] for node in sorted(vectors)]

    def _is_stepping(self, link: ControlLink) -> bool:
        """Whether a member still steps: it has not begun a collective at the end of the present segment."""
        segment, _ = self._world.arrivals.get(link, NO_ARRIVAL).key
        return segment < self._world.round

    def _receive(self, link: ControlLink, count: int, timeout_s: float) -> list[Tensor]:
        """Wait for the `count` pieces of a member's next vector; return none if it has stopped stepping, or is lost."""
        world = self._world
        began = monotonic()
        timeout_s -= world.grace_s
        while True:
            is_coming = self._is_stepping(link) and link in world.list_usable_links().values()
            with world.has_summand:
                summands = world.summands.setdefault(link, deque())
                while summands and summands[0].segment < world.round:  # sent after this node's last step of a segment
                    summands.popleft()
                if len(summands) >= count:
                    return [summands.popleft().piece for _ in range(count)]
                if not is_coming:
                    return []
                world.has_summand.wait(LOOK_S)
            waited_s = monotonic() - began
            if waited_s > timeout_s:
                world.on_overdue([link.neighbor], waited_s, timeout_s)

    def close(self) -> None:
        """Do nothing, since the membership closes the links."""
