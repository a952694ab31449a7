"""Collectives of all nodes that need no more than the edges of the graph: sums along a spanning tree.

A node whose links have changed passes its new `Adjacency` on, as in link-state routing, and all begin the operation
anew on the tree that follows. Without changes a node talks to its neighbors only of the operation itself.

A node that has the result says so to all neighbors, and stays until they have it too. One that has meanwhile moved to
another tree, which cannot be completed without this node, copies the result. So all nodes that are still connected end
with the same result and the same members, whoever fails when.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any

import torch
from torch import Tensor

from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.groups.spanning_tree import Adjacency, Tree, TreeSum, find_tree, split_into_pieces
from decentral.runtime.transport.links import CLOSED, NO_ANSWER, BrokenLinkError
from decentral.runtime.transport.survival.courier import NO_DATA, Courier

LOOK_S, REMIND_S = 0.05, 0.2
"""Seconds of waiting between two looks at the links, and between two reminders to the neighbors."""
_RARELY = 10  # one in so many reminders goes also to neighbors that take part, since each takes some of a slow line
_COPY = -1  # in place of the name of a tree

Key = tuple[int, int]
"""The round of an operation, and its number in that round."""


class SkippedOperationError(BrokenLinkError):
    """The nodes cannot do an operation together, and go on without it."""


@dataclass
class _Mail:
    """What neighbors have said of one operation."""

    pieces: defaultdict[int, defaultdict[int, deque[Tensor]]] = field(  # by tree and neighbor
        default_factory=lambda: defaultdict(lambda: defaultdict(deque))
    )
    done: dict[int, tuple[int, list[int]]] = field(default_factory=dict)  # tree and members of a neighbor's result
    skipping: set[int] = field(default_factory=set)
    asking: set[int] = field(default_factory=set)  # for a copy of the result


class GraphGroup(WorldGroup):
    """Process group of all nodes of a run that ends with the first failure; `SurvivingGroup` goes on instead.

    Args:
        graph: the neighbors of each node.
        links: to this node's neighbors, for this group alone.

    Attributes:
        arrivals: by link, the last operation in which the neighbor is known to be, and what it sums there.
    """

    name = "along the graph"

    def __init__(self, node: int, graph: Mapping[int, Collection[int]], links: Links) -> None:
        self._node = node
        self._links = links
        self._accounts = {one: Adjacency(0, tuple(sorted({*others} - {one}))) for one, others in graph.items()}
        self._tree = find_tree(node, self._accounts)
        self._inbox: SimpleQueue[tuple[Courier, list[Any], Tensor]] = SimpleQueue()
        self._mail: defaultdict[Key, _Mail] = defaultdict(_Mail)
        self._passed: Key = -1, 0  # the last operation that the node has ended, or will not begin
        self._failed: Key | None = None  # one in which it was ended or left out, so that the others do it without it
        self.arrivals: dict[Courier, tuple[Key, str]] = {}
        self._couriers = {neighbor: Courier(neighbor, link) for neighbor, link in links.by_neighbor.items()}
        for courier in self._couriers.values():
            courier.start(self.receive)

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        x.copy_(self._perform(x, timeout_s))

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        """Gather as `WorldGroup` does; rows of nodes that take no part are NaN, or 0 for integers."""
        rows = own.new_zeros((len(self._accounts), own.numel()))
        rows[self._node] = own.reshape(-1)
        if rows.numel():  # bytes, since a sum with zeros changes no bit of those
            rows = self._perform(rows.view(torch.uint8), timeout_s).view(own.dtype)
        if rows.is_floating_point():
            rows[[*self._accounts.keys() - {*(self.members or self._accounts)}]] = torch.nan
        rows = rows.view(len(self._accounts), *own.shape)
        return rows if out is None else out.copy_(rows)

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        x.copy_(self._perform(x, timeout_s, is_broadcast=True))

    def receive(self, courier: Courier, words: list[Any], data: Tensor) -> None:
        """Take a message, in the thread of its link; the node reads it in its next operation."""
        match words:
            case ["waiting", round, number, kind, waited_s]:
                self.arrivals[courier] = (round, number), kind
                if (round, number) > self._passed:
                    self._on_awaited(waited_s)
                elif (round, number) != self._failed:
                    courier.send(["skipping", round, number])
            case _:
                self._inbox.put((courier, words, data))

    def _perform(self, own: Tensor, timeout_s: float, is_broadcast: bool = False) -> Tensor:
        """Return the sum over all members, or the vector of the first; `timeout_s` counts from the last progress."""
        self._key = key = self._passed[0], self._passed[1] + 1
        self._kind = f"{'broadcast' if is_broadcast else 'sum'} of {own.numel()} {own.dtype}"
        self._began = self._progressed = self._reminded = monotonic()
        self._reminders = 0
        try:
            attempt = self._find_result(own.detach().reshape(-1), timeout_s, is_broadcast)
            self._pass_on(attempt, timeout_s)
        except BaseException as error:
            self._failed = None if isinstance(error, SkippedOperationError) else key
            raise
        finally:
            self._passed = key
            self._mail = defaultdict(_Mail, {later: mail for later, mail in self._mail.items() if later > key})
        self.members = attempt.tree.members
        return attempt.total.view(own.shape)

    def _find_result(self, own: Tensor, timeout_s: float, is_broadcast: bool) -> TreeSum:
        mail = self._mail[self._key]
        attempt: TreeSum | None = None
        self._update_links(mail.done)
        while True:
            self._read_messages(0.0)
            if (tree := self._choose_tree(mail, attempt.tree if attempt else None)) is None:
                attempt = None
            elif attempt is None or attempt.tree != tree:
                attempt = TreeSum(tree, own, partial(self._send_piece, tree.name), is_broadcast or tree.name == _COPY)
            if attempt is not None and attempt.advance(mail.pieces[attempt.tree.name]):
                return attempt
            self._check_neighbors(mail, timeout_s)
            if not self._read_messages(LOOK_S):
                self._update_links(mail.done)

    def _choose_tree(self, mail: _Mail, used: Tree | None) -> Tree | None:
        """Return the present tree, or one of just a neighbor that has the result of another."""
        if used is not None and used.name == _COPY and used.parent in self._couriers:
            return used
        for neighbor, (name, members) in mail.done.items():
            if neighbor in self._couriers and (self._tree is None or name != self._tree.name):
                if self._node not in members:
                    raise SkippedOperationError(f"node {neighbor} has done it without this one")
                return Tree(_COPY, tuple(members), neighbor, ())
        return self._tree

    def _send_piece(self, tree: int, neighbor: int, piece: Tensor) -> None:
        self._couriers[neighbor].send(["asking" if tree == _COPY else "piece", *self._key, tree], piece)

    def _check_neighbors(self, mail: _Mail, timeout_s: float) -> None:
        """Remind the neighbors that this node waits, and raise if that is in vain."""
        if mail.skipping:
            self._update_links(mail.done)  # such a neighbor may have been left out
        if skipping := mail.skipping & self._couriers.keys():
            raise SkippedOperationError(f"node {min(skipping)} has gone on without it")
        if (now := monotonic()) < self._reminded + REMIND_S:
            return
        is_for_all = self._reminders % _RARELY == 0
        late = []
        self._reminded, self._reminders = now, self._reminders + 1
        for neighbor, courier in self._couriers.items():
            key, kind = self.arrivals.get(courier, (None, ""))
            if is_for_all or (key, kind) != (self._key, self._kind):
                courier.send(["waiting", *self._key, self._kind, now - self._began])
            if key != self._key and neighbor not in mail.done:
                late.append(neighbor)
            elif key == self._key and kind != self._kind:
                raise SkippedOperationError(f"node {neighbor} is in a {kind}, and this one in a {self._kind}")
        if now > self._progressed + timeout_s:
            self.on_overdue(late, (now - self._progressed) / timeout_s)

    def _pass_on(self, attempt: TreeSum, timeout_s: float) -> None:
        """Stay until all neighbors have the result."""
        mail = self._mail[self._key]
        self._progressed = monotonic()
        self._tell(["done", *self._key, attempt.tree.name, attempt.tree.members])
        while monotonic() < self._progressed + timeout_s:
            awaited = [each for j, each in self._couriers.items() if j not in mail.done and j not in mail.skipping]
            if not any(map(self._is_usable, awaited)):
                return
            for courier in (courier for courier in awaited if courier.neighbor in mail.asking):
                mail.asking.remove(courier.neighbor)
                for piece in split_into_pieces(attempt.total):
                    courier.send(["piece", *self._key, _COPY], piece)
            self._read_messages(LOOK_S)

    def _read_messages(self, wait_s: float) -> bool:
        """Handle all that has come; return False if nothing has within some seconds, or a link has ended."""
        with suppress(Empty):
            while True:
                courier, words, data = self._inbox.get(timeout=wait_s)
                if not words:
                    courier.has_ended.wait(LOOK_S)
                    return False
                self._file(courier.neighbor, words, data)
                if self._inbox.empty():
                    return True
        return False

    def _file(self, neighbor: int, words: list[Any], data: Tensor) -> None:
        match words:
            case ["links", node, version, neighbors]:
                self._spread(node, Adjacency(version, tuple(neighbors)))
            case [_, round, number, *_] if (round, number) <= self._passed:
                return
            case ["piece", round, number, tree]:
                self._mail[round, number].pieces[tree][neighbor].append(data)
                self._progressed = monotonic()
            case ["done", round, number, tree, members]:
                self._mail[round, number].done[neighbor] = tree, members
            case ["skipping", round, number]:
                self._mail[round, number].skipping.add(neighbor)
            case ["asking", round, number, _]:
                self._mail[round, number].asking.add(neighbor)

    def _spread(self, node: int, account: Adjacency) -> None:
        if account > self._accounts[node]:
            self._accounts[node] = account
            self._tree = find_tree(self._node, self._accounts)
            self._tell(["links", node, *account])

    def _tell(self, words: list[Any]) -> None:
        for courier in self._couriers.values():
            courier.send(words, NO_DATA)

    def _is_usable(self, courier: Courier) -> bool:
        return not courier.has_ended.is_set()

    def _update_links(self, done: Collection[int]) -> None:
        """Look at the links; `done` are the neighbors that may have closed theirs in peace."""
        for neighbor, courier in self._couriers.items():
            if not self._is_usable(courier) and self._inbox.empty() and neighbor not in done:
                raise BrokenLinkError(f"{CLOSED} by node {neighbor}")

    def _on_awaited(self, waited_s: float) -> None:
        """A neighbor has waited so long in an operation."""

    def on_overdue(self, late: list[int], timeouts: float) -> None:  # noqa: ARG002
        """An operation has stood still for so many timeouts, and some neighbors have not begun it."""
        raise BrokenLinkError(f"{NO_ANSWER} of node {late[0]}" if late else NO_ANSWER)

    def close(self) -> None:
        for courier in self._couriers.values():
            courier.abort()
        self._links.close()
