"""Collectives of all nodes that need no more than the edges of the graph: sums along a spanning tree.

A node whose links have changed passes its new `Adjacency` on, as in link-state routing, and all nodes begin the
operation anew on the tree that follows. Without changes, a node talks to its neighbors only of the operation itself.

A node that has the result says so to all neighbors, and stays until they have it too. A neighbor that has meanwhile
moved to another tree, which cannot be completed without this node, copies the result. So all nodes that are still
connected end with the same result and the same members, whoever fails when.

The threads of the links only queue messages, except for `waiting`. The thread that calls an operation handles them:

    links      a node's new `Adjacency`
    piece      a piece of a sum, on its way up or down a tree
    waiting    the sender waits in an operation; repeated as a reminder
    skipping   the sender has gone on without the operation
    done       the sender has the result
    asking     the sender wants a copy of the result
"""

from collections import defaultdict, deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.runtime.transport.connect import Links
from decentral.runtime.transport.control_links import NO_DATA, ControlLink
from decentral.runtime.transport.groups.collectives import WorldGroup
from decentral.runtime.transport.groups.spanning_tree import Adjacency, Tree, TreeSum, find_tree, split_into_pieces
from decentral.runtime.transport.links import CLOSED, NO_ANSWER, BrokenLinkError

LOOK_S = 0.05
"""Seconds that a node waits for messages, before it looks again at the state of its links."""
REMIND_S = 0.2
"""Seconds between two reminders to the neighbors that this node waits."""
_REMIND_ALL_EVERY = 10  # neighbors that take part get only one in so many reminders, which cost time on a slow line
_COPY = -1  # in place of the name of a tree: the result is copied from a neighbor

Key = tuple[int, int]
"""The round of an operation, and its number in that round."""


class Arrival(NamedTuple):
    """The last operation in which a neighbor has said that it waits."""

    key: Key
    kind: str  # such as `sum of 10 torch.float32`


NO_ARRIVAL = Arrival((-1, 0), "")


class SkippedOperationError(BrokenLinkError):
    """The nodes cannot do an operation together, and go on without it."""


@dataclass
class _Mail:
    """The messages that neighbors have sent about one operation."""

    pieces: defaultdict[int, defaultdict[int, deque[Tensor]]] = field(  # by tree and neighbor
        default_factory=lambda: defaultdict(lambda: defaultdict(deque))
    )
    done: dict[int, tuple[int, list[int]]] = field(default_factory=dict)  # by neighbor, its result's tree and members
    skipping: set[int] = field(default_factory=set)  # neighbors that have gone on without the operation
    asking: set[int] = field(default_factory=set)  # neighbors that want a copy of the result


class GraphGroup(WorldGroup):
    """Process group of all nodes of a run that ends with the first failure; `SurvivingGroup` goes on instead.

    Args:
        graph: the neighbors of each node.
        links: to this node's neighbors, for this group alone.

    Attributes:
        arrivals: by link, the last operation that the neighbor is known to have begun.
    """

    name = "along the graph"

    def __init__(self, node: int, graph: Mapping[int, Collection[int]], links: Links) -> None:
        self._node = node
        self._links = links
        self._adjacencies = {
            member: Adjacency(0, tuple(sorted({*neighbors} - {member}))) for member, neighbors in graph.items()
        }
        self._spared: Collection[int] = ()
        self._tree = find_tree(node, self._adjacencies)
        self._inbox: SimpleQueue[tuple[ControlLink, list[Any], Tensor]] = SimpleQueue()
        self._mail: defaultdict[Key, _Mail] = defaultdict(_Mail)
        self._passed: Key = -1, 0  # the last operation that the node has ended, or will not begin
        self._key: Key = self._passed  # of the present or last operation
        self._failed: Key | None = None  # an operation that failed here, and that the others complete without this node
        self.arrivals: dict[ControlLink, Arrival] = {}
        self._control_links = {neighbor: ControlLink(neighbor, link) for neighbor, link in links.by_neighbor.items()}
        for link in self._control_links.values():
            link.start(self.receive)

    def spare_lines(self, ranks: Collection[int]) -> None:
        if ranks or self._spared:
            self._spared = ranks
            self._tree = find_tree(self._node, self._adjacencies, ranks)

    def all_reduce(self, x: Tensor, timeout_s: float) -> None:
        x.copy_(self._perform(x, timeout_s))

    def all_gather(self, own: Tensor, timeout_s: float, out: Tensor | None = None) -> Tensor:
        """Gather as `WorldGroup` does; rows of nodes that take no part are NaN, or 0 for integers."""
        rows = own.new_zeros((len(self._adjacencies), own.numel()))
        rows[self._node] = own.reshape(-1)
        if rows.numel():  # summed as bytes, of which adding zeros changes no bit
            rows = self._perform(rows.view(torch.uint8), timeout_s).view(own.dtype)
        if rows.is_floating_point():
            absent = self._adjacencies.keys() - set(self.members or self._adjacencies)
            rows[list(absent)] = torch.nan
        rows = rows.view(len(self._adjacencies), *own.shape)
        return rows if out is None else out.copy_(rows)

    def broadcast(self, x: Tensor, timeout_s: float) -> None:
        x.copy_(self._perform(x, timeout_s, is_broadcast=True))

    def receive(self, link: ControlLink, fields: list[Any], data: Tensor) -> None:
        """Queue a message for the node's next operation, or answer a reminder at once. Runs in the link's thread."""
        match fields:
            case ["waiting", round, number, kind, waited_s]:
                self.arrivals[link] = Arrival((round, number), kind)
                if (round, number) > max(self._passed, self._key):
                    self._on_awaited(waited_s)
                elif (round, number) <= self._passed and (round, number) != self._failed:
                    link.send(["skipping", round, number])
            case _:
                self._inbox.put((link, fields, data))

    def _perform(self, x: Tensor, timeout_s: float, is_broadcast: bool = False) -> Tensor:
        """Return the sum of `x` over all members, or the first member's `x`. The timeout counts from any progress."""
        round, number = self._passed
        key = round, number + 1
        self._key = key
        self._kind = f"{'broadcast' if is_broadcast else 'sum'} of {x.numel()} {x.dtype}"
        self._began = monotonic()
        self._progressed = self._began
        self._reminded = self._began
        self._reminders = 0
        try:
            attempt = self._find_result(x.detach().reshape(-1), timeout_s, is_broadcast)
            self._pass_on(attempt, timeout_s)
        except BaseException as error:
            self._failed = None if isinstance(error, SkippedOperationError) else key
            raise
        finally:
            self._passed = key
            self._mail = defaultdict(_Mail, {later: mail for later, mail in self._mail.items() if later > key})
        self.members = attempt.tree.members
        return attempt.total.view(x.shape)

    def _find_result(self, x: Tensor, timeout_s: float, is_broadcast: bool) -> TreeSum:
        """Sum along the present tree, anew whenever the tree changes, and return the attempt that was completed."""
        mail = self._mail[self._key]
        attempt: TreeSum | None = None
        self._update_links(mail.done)
        while True:
            self._read_messages(0.0)
            tree = self._choose_tree(mail, attempt.tree if attempt else None)
            if tree is None:
                attempt = None
            elif attempt is None or attempt.tree != tree:
                attempt = TreeSum(tree, x, partial(self._send_piece, tree.name), is_broadcast or tree.name == _COPY)
            if attempt is not None and attempt.advance(mail.pieces[attempt.tree.name]):
                return attempt
            self._check_neighbors(mail, timeout_s)
            if not self._read_messages(LOOK_S):
                self._update_links(mail.done)

    def _choose_tree(self, mail: _Mail, used: Tree | None) -> Tree | None:
        """Return the tree to sum along, given the tree of the last attempt; None while the nodes disagree on links.

        If a neighbor has completed the operation on another tree, the result is a tree that only copies from it.
        """
        if used is not None and used.name == _COPY and used.parent in self._control_links:
            return used
        for neighbor, (name, members) in mail.done.items():
            if neighbor in self._control_links and (self._tree is None or name != self._tree.name):
                if self._node not in members:
                    raise SkippedOperationError(f"node {neighbor} has completed the operation without this node")
                return Tree(_COPY, tuple(members), neighbor, ())
        return self._tree

    def _send_piece(self, tree: int, neighbor: int, piece: Tensor) -> None:
        # On a tree that copies, the empty piece that a broadcast sends up is the request for the result.
        self._control_links[neighbor].send(["asking" if tree == _COPY else "piece", *self._key, tree], piece)

    def _check_neighbors(self, mail: _Mail, timeout_s: float) -> None:
        """Remind the neighbors that this node waits, and raise BrokenLinkError if it waits in vain."""
        if mail.skipping:
            self._update_links(mail.done)  # such a neighbor may have been evicted
        if skipping := mail.skipping & self._control_links.keys():
            raise SkippedOperationError(f"node {min(skipping)} has skipped the operation")
        now = monotonic()
        if now < self._reminded + REMIND_S:
            return
        is_for_all = self._reminders % _REMIND_ALL_EVERY == 0
        self._reminded = now
        self._reminders += 1
        late = []
        for neighbor, link in self._control_links.items():
            key, kind = self.arrivals.get(link, NO_ARRIVAL)
            if is_for_all or (key, kind) != (self._key, self._kind):
                link.send(["waiting", *self._key, self._kind, now - self._began])
            if key != self._key and neighbor not in mail.done:
                late.append(neighbor)
            elif key == self._key and kind != self._kind:
                raise SkippedOperationError(f"node {neighbor} is in a {kind}, but this node is in a {self._kind}")
        if now > self._progressed + timeout_s:
            self.on_overdue(late, now - self._progressed, timeout_s)

    def _pass_on(self, attempt: TreeSum, timeout_s: float) -> None:
        """Announce the result, and serve copies of it until all neighbors have it, or the time is up."""
        mail = self._mail[self._key]
        self._progressed = monotonic()
        self._tell_neighbors(["done", *self._key, attempt.tree.name, attempt.tree.members])
        while monotonic() < self._progressed + timeout_s:
            finished = mail.done.keys() | mail.skipping
            awaited = [link for neighbor, link in self._control_links.items() if neighbor not in finished]
            if not any(map(self._is_usable, awaited)):
                return
            for link in awaited:
                if link.neighbor in mail.asking:
                    mail.asking.remove(link.neighbor)
                    for piece in split_into_pieces(attempt.total):
                        link.send(["piece", *self._key, _COPY], piece)
            self._read_messages(LOOK_S)

    def _read_messages(self, wait_s: float) -> bool:
        """Handle all queued messages. Return False if none has come within `wait_s`, or if a link has ended."""
        while True:
            try:
                link, fields, data = self._inbox.get(timeout=wait_s)
            except Empty:
                return False
            if not fields:
                link.has_ended.wait(LOOK_S)
                return False
            self._handle_message(link.neighbor, fields, data)
            if self._inbox.empty():
                return True

    def _handle_message(self, neighbor: int, fields: list[Any], data: Tensor) -> None:
        match fields:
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

    def _spread(self, node: int, adjacency: Adjacency) -> None:
        """Take a node's adjacency if it is new, find the tree that follows, and tell all neighbors."""
        if adjacency > self._adjacencies[node]:
            self._adjacencies[node] = adjacency
            self._tree = find_tree(self._node, self._adjacencies, self._spared)
            self._tell_neighbors(["links", node, *adjacency])

    def _tell_neighbors(self, fields: list[Any]) -> None:
        for link in self._control_links.values():
            link.send(fields, NO_DATA)

    def _is_usable(self, link: ControlLink) -> bool:
        return not link.has_ended.is_set()

    def _update_links(self, done: Collection[int]) -> None:
        """Raise BrokenLinkError if a link has ended. Neighbors in `done` have the result, and may close theirs."""
        for neighbor, link in self._control_links.items():
            if not self._is_usable(link) and self._inbox.empty() and neighbor not in done:
                raise BrokenLinkError(f"{CLOSED} by node {neighbor}")

    def _on_awaited(self, waited_s: float) -> None:
        """Called in a link's thread when a neighbor has waited `waited_s` in an operation that has not begun here."""

    def on_overdue(self, late: list[int], waited_s: float, timeout_s: float) -> None:  # noqa: ARG002
        """Handle an operation that has made no progress for too long.

        Args:
            late: the neighbors that have not begun the operation.
            waited_s: the time without progress, which exceeds the operation's `timeout_s`.
        """
        raise BrokenLinkError(f"{NO_ANSWER} of node {late[0]}" if late else NO_ANSWER)

    def close(self) -> None:
        for link in self._control_links.values():
            link.abort()
        self._links.close()
