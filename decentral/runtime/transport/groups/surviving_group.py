"""Collectives of the living nodes, over the links that their memberships hold."""

from collections import deque
from collections.abc import Collection
from threading import Condition, Lock
from time import monotonic
from typing import Any

import networkx as nx
import torch
from torch import Tensor

from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.groups.collectives import ProcessGroup
from decentral.runtime.transport.groups.graph_group import LOOK_S, GraphGroup, SkippedOperationError
from decentral.runtime.transport.groups.spanning_tree import Adjacency, split_into_pieces
from decentral.runtime.transport.links import CLOSED, NO_ANSWER, BrokenLinkError
from decentral.runtime.transport.survival.activity import RESPONSE_S
from decentral.runtime.transport.survival.control_links import RankEdge
from decentral.runtime.transport.survival.courier import Courier
from decentral.runtime.transport.survival.membership import Membership
from decentral.runtime.transport.survival.notices import EVERY_EXCHANGE

_ALL = 2**62  # more operations than any round has


class ExcludedRankError(BrokenLinkError):
    """The others go on without this rank, although it runs."""


class SurvivingGroup(GraphGroup):
    """Process group of the nodes that are connected to this one. Operations are numbered in each round.

    Args:
        graph: of the nodes that start the run; the others have no edges.
        lock: of all calls of the membership.

    Attributes:
        summands: by link, the segments and pieces that a member of a `SteppingGroup` has sent.
    """

    def __init__(self, graph: nx.Graph, membership: Membership[RankEdge], lock: Lock) -> None:
        super().__init__(membership.node, graph.adj, Links())
        self._membership = membership
        self._lock = lock
        self._edges: dict[Courier, RankEdge] = {}
        self.summands: dict[Courier, deque[tuple[int, Tensor]]] = {}
        self.has_summand = Condition()

    @property
    def round(self) -> int:
        """The present one; in an asynchronous run, the number of the segment."""
        return self._passed[0]

    def begin_round(self, round: int) -> None:
        self._passed = round, 0

    def skip_round(self, round: int) -> None:
        self._passed = round, _ALL

    def receive(self, courier: Courier, words: list[Any], data: Tensor) -> None:
        if words[:1] == ["summand"]:
            with self.has_summand:
                self.summands.setdefault(courier, deque()).append((words[1], data))
                self.has_summand.notify_all()
        else:
            super().receive(courier, words, data)

    def _perform(self, own: Tensor, timeout_s: float, is_broadcast: bool = False) -> Tensor:
        if self._passed[1] >= _ALL and not self._membership.is_left_out:
            raise SkippedOperationError("it has just come back, or has skipped a part of this measurement")
        try:
            return super()._perform(own, timeout_s, is_broadcast)
        except SkippedOperationError:
            # The rest of the round too: nodes that skip in different places would sum different things.
            self._tell(["skipping", *self._key])
            self.skip_round(self.round)
            raise

    def list_couriers(self, done: Collection[int] = ()) -> dict[int, Courier]:
        """Return the links of the neighbors that take part in this round, and give up those whose link has broken.

        Raises:
            BrokenLinkError: a neighbor ends the run.
            ExcludedRankError: this node is left out.
        """
        with self._lock:
            edges = [edge for edge in self._membership.open_edges if edge.first_round <= max(self.round, 0)]
        for edge in edges:
            if edge.collective.has_ended.is_set() and edge.neighbor not in done and edge.departure is None:
                edge.has_ended.wait(RESPONSE_S)  # its last notices say why; it may have left this node out
                self._give_up(edge, CLOSED)
        if any(edge.has_failed for edge in (*edges, *self._membership.edges.copy().values())):
            raise BrokenLinkError("another node failed")
        if self._membership.is_left_out:
            raise ExcludedRankError("the others go on without this node")
        self._edges = {edge.collective: edge for edge in edges}
        for by_link in (self.arrivals, self.summands):
            for courier in [courier for courier in [*by_link] if courier.has_ended.is_set()]:
                del by_link[courier]
        return {courier.neighbor: courier for courier in self._edges if self._is_usable(courier)}

    def _give_up(self, edge: RankEdge, reason: str) -> None:
        with self._lock:
            if not self._membership.is_left_out:
                self._membership.give_up(edge, reason)

    def _is_usable(self, courier: Courier) -> bool:
        edge = self._edges[courier]
        return super()._is_usable(courier) and edge.is_open and edge.departure is None

    def _update_links(self, done: Collection[int]) -> None:
        known = {*self._couriers.values()}
        self._couriers = self.list_couriers(done)
        for courier in {*self._couriers.values()} - known:
            for node, account in self._accounts.items():
                if account.version:
                    courier.send(["links", node, *account])
        self._spread(self._node, self._accounts[self._node])

    def _spread(self, node: int, account: Adjacency) -> None:
        if node == self._node and account >= self._accounts[node]:  # it may be of an earlier process
            neighbors = tuple(sorted(self._couriers))
            account = Adjacency(account.version + (account.neighbors != neighbors), neighbors)
        super()._spread(node, account)

    def _on_awaited(self, waited_s: float) -> None:
        with self._lock:
            self._membership.leave_if_lagging(EVERY_EXCHANGE, waited_s)

    def on_overdue(self, late: list[int], timeouts: float) -> None:
        """Give up the late neighbors that are stuck; others may wait for a chain of nodes, each for a timeout."""
        for edge in self._edges.values():
            if edge.neighbor in late and edge.heartbeat.is_stuck:
                self._give_up(edge, NO_ANSWER)
        if timeouts > len(self._accounts):
            raise SkippedOperationError(NO_ANSWER)

    def close(self) -> None:
        """The links are the membership's."""


class SteppingGroup(ProcessGroup):
    """The mean of a few nodes of an asynchronous run, which are neighbors, over those of them that step.

    In each step a member sends its vector to all others. One that has made its steps is known by its wait in a
    collective of all nodes.
    """

    name = "links of the group"

    def __init__(self, world: SurvivingGroup, node: int, members: tuple[int, ...]) -> None:
        self._world = world
        self._node = node
        self._members = members

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        x.copy_(torch.stack(self._gather(x, timeout_s)).sum(0))

    def average(self, x: Tensor, out: Tensor, ranks: int, timeout_s: float) -> None:  # noqa: ARG002
        """Write the mean over the members that take part into `out`, which is x after an error."""
        out.copy_(x)
        torch.mean(torch.stack(self._gather(out, timeout_s)), 0, out=out)

    def _gather(self, x: Tensor, timeout_s: float) -> list[Tensor]:
        vectors = {self._node: x}
        pieces = split_into_pieces(x.clone())
        couriers = [courier for neighbor, courier in self._world.list_couriers().items() if neighbor in self._members]
        for courier in filter(self._steps, couriers):
            for piece in pieces:
                courier.send(["summand", self._world.round], piece)
        for courier in couriers:
            if received := self._receive(courier, len(pieces), timeout_s):
                vectors[courier.neighbor] = torch.cat(received).view(x.dtype)
        return [vectors[node] for node in sorted(vectors)]

    def _steps(self, courier: Courier) -> bool:
        return self._world.arrivals.get(courier, ((-1, 0), ""))[0][0] < self._world.round

    def _receive(self, courier: Courier, count: int, timeout_s: float) -> list[Tensor]:
        world = self._world
        began = monotonic()
        while True:
            is_coming = self._steps(courier) and courier in world.list_couriers().values()
            with world.has_summand:
                pieces = world.summands.setdefault(courier, deque())
                while pieces and pieces[0][0] < world.round:  # sent after this node's last step of a segment
                    pieces.popleft()
                if len(pieces) >= count:
                    return [pieces.popleft()[1] for _ in range(count)]
                if not is_coming:
                    return []
                world.has_summand.wait(LOOK_S)
            if (waited_s := monotonic() - began) > timeout_s:
                world.on_overdue([courier.neighbor], waited_s / timeout_s)

    def close(self) -> None:
        """The links are the membership's."""
