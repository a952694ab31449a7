"""A spanning tree that all connected nodes compute alike, and a sum that flows up and down it in pieces."""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import NamedTuple
from zlib import crc32

import networkx as nx
from torch import Tensor

from decentral.runtime.transport.survival.courier import NO_DATA, PIECE_BYTES

_CHILDREN = 2
TREE_PIECES, _SMALLEST_PIECE_BYTES = 16, 1 << 11  # a node passes a piece on only when it has all of it


class Adjacency(NamedTuple):
    """The neighbors that a node has links to, by its own account. The highest version holds."""

    version: int
    neighbors: tuple[int, ...]


class Tree(NamedTuple):
    """One node's place in a spanning tree, whose name differs from that of any earlier one."""

    name: int
    members: tuple[int, ...]
    parent: int | None
    children: tuple[int, ...]
    depth: int = 0  # edges to the root


def find_tree(node: int, accounts: Mapping[int, Adjacency]) -> Tree | None:
    """Return the tree of the nodes that are connected to one; None while the ends of one of their edges disagree."""
    claims = nx.DiGraph({one: [*account.neighbors] for one, account in accounts.items()})
    members = tuple(sorted({node, *nx.descendants(claims, node)}))
    if not all(claims.has_edge(other, one) for one, other in claims.edges(members)):
        return None
    parents = choose_parents(members[0], {member: accounts[member].neighbors for member in members})
    name = crc32(repr([(member, *accounts[member]) for member in members]).encode())
    depths: dict[int | None, int] = {None: -1}
    for child, parent in parents.items():  # each comes after its parent
        depths[child] = depths[parent] + 1
    return Tree(name, members, parents[node], tuple(one for one in members if parents[one] == node), depths[node])


def choose_parents(root: int, graph: Mapping[int, Sequence[int]]) -> dict[int, int | None]:
    """Search by breadth. A node gets more than two children, each of which costs it a model, only if it must."""
    parents: dict[int, int | None] = {root: None}
    fresh = deque([root])
    used = deque[int]()
    while fresh or used:
        parent = (fresh or used).popleft()
        if children := [other for other in graph[parent] if other not in parents][:_CHILDREN]:
            parents |= dict.fromkeys(children, parent)
            fresh += children
            used.append(parent)
    return parents


def split_into_pieces(x: Tensor) -> Sequence[Tensor]:
    """Return views of `x: (d,)`, each of which fits into a message."""
    size = min(max(x.nbytes // TREE_PIECES, _SMALLEST_PIECE_BYTES), PIECE_BYTES)
    pieces: Sequence[Tensor] = x.split(size // x.element_size())  # type: ignore[no-untyped-call]
    return pieces


class TreeSum:
    """One node's part in a sum. A piece moves on as soon as it can, so that each link is used both ways at once.

    Args:
        own: `(d,)`, the node's summand.
        send: called with a neighbor and a piece.
        is_broadcast: whether the result is the root's vector; the others then only report that they take part.

    Attributes:
        total: `(d,)`, the result once it is complete.
    """

    def __init__(self, tree: Tree, own: Tensor, send: Callable[[int, Tensor], None], is_broadcast: bool) -> None:
        self.tree = tree
        self.total = own.clone()
        self._send = send
        pieces = split_into_pieces(self.total)
        self._rising = deque([NO_DATA] if is_broadcast else pieces)
        self._falling = deque(pieces)
        # If all of a short vector queued on a slow line, TCP's acknowledgments of the way back would wait behind it.
        self._window = inf if is_broadcast or own.nbytes > TREE_PIECES * PIECE_BYTES else 2 * tree.depth + 1

    def advance(self, received: Mapping[int, deque[Tensor]]) -> bool:
        """Use up what has come from parent and children; return whether the result is complete."""
        parent = self.tree.parent
        children = self.tree.children
        while self._rising and all(received[child] for child in children) and self._may_rise(received):
            piece = self._rising.popleft()
            for summand in [received[child].popleft() for child in children]:
                if piece.numel():
                    piece.add_(summand.view(piece.dtype))
            if parent is not None:
                self._send(parent, piece)
        while len(self._falling) > len(self._rising) * (parent is None) and self._is_due(received):
            piece = self._falling.popleft()
            if parent is not None and (result := received[parent].popleft()).numel():
                piece.copy_(result.view(piece.dtype))
            for child in children:
                self._send(child, piece)
        return not self._falling

    def _may_rise(self, received: Mapping[int, deque[Tensor]]) -> bool:
        parent = self.tree.parent
        return parent is None or len(self._falling) - len(received[parent]) - len(self._rising) < self._window

    def _is_due(self, received: Mapping[int, deque[Tensor]]) -> bool:
        if self.tree.parent is not None:
            return bool(received[self.tree.parent])
        return not self._rising or self._rising[0] is not NO_DATA
