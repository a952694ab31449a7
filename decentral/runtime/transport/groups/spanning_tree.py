"""For `GraphGroup`: a spanning tree that all nodes compute alike, and a sum that flows up and down it in pieces."""

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from typing import NamedTuple
from zlib import crc32

import networkx as nx
import torch
from torch import Tensor

from decentral.runtime.transport.control_links import NO_DATA, PIECE_BYTES

_CHILDREN = 2
TREE_PIECES = 16
"""The usual number of pieces of a vector. A node passes a piece on only when it has all of the piece."""
_SMALLEST_PIECE_BYTES = 1 << 11


class Adjacency(NamedTuple):
    """The neighbors that a node says it has links to. The highest version holds."""

    version: int
    neighbors: tuple[int, ...]


class Tree(NamedTuple):
    """One node's place in a spanning tree."""

    name: int  # a checksum: the same at all members, and different from that of earlier trees
    members: tuple[int, ...]
    parent: int | None
    children: tuple[int, ...]
    depth: int = 0  # edges to the root


def find_tree(node: int, adjacencies: Mapping[int, Adjacency], leaves: Collection[int] = ()) -> Tree | None:
    """Return a node's place in the tree of all nodes connected with it; None while the two ends of an edge disagree.

    Args:
        leaves: nodes that are to have no children, unless the others need them to be connected.
    """
    claims = nx.DiGraph({claimant: list(adjacency.neighbors) for claimant, adjacency in adjacencies.items()})
    members = tuple(sorted({node, *nx.descendants(claims, node)}))
    if not all(claims.has_edge(neighbor, claimant) for claimant, neighbor in claims.edges(members)):
        return None
    graph = {member: adjacencies[member].neighbors for member in members}
    parents = choose_parents(min(members, key=leaves.__contains__), {**graph, **dict.fromkeys(leaves, ())})
    if len(parents) < len(members):
        parents = choose_parents(members[0], graph)
    name = crc32(repr([*leaves, *((member, *adjacencies[member]) for member in members)]).encode())
    depths: dict[int | None, int] = {None: -1}
    for child, parent in parents.items():  # a child comes after its parent
        depths[child] = depths[parent] + 1
    children = tuple(member for member in members if parents[member] == node)
    return Tree(name, members, parents[node], children, depths[node])


def choose_parents(root: int, graph: Mapping[int, Sequence[int]]) -> dict[int, int | None]:
    """Return the parent of each node in a spanning tree, by a breadth-first search; None for the root.

    Each child costs its parent the transfer of a whole vector. So a node gets more than two children only if no other
    node can take them.
    """
    parents: dict[int, int | None] = {root: None}
    childless = deque([root])
    with_children = deque[int]()
    while childless or with_children:
        parent = (childless or with_children).popleft()
        children = [other for other in graph[parent] if other not in parents][:_CHILDREN]
        if children:
            parents |= dict.fromkeys(children, parent)
            childless += children
            with_children.append(parent)
    return parents


def split_into_pieces(x: Tensor) -> Sequence[Tensor]:
    """Return views of `x: (d,)`, each of which fits into a message."""
    size = min(max(x.nbytes // TREE_PIECES, _SMALLEST_PIECE_BYTES), PIECE_BYTES)
    pieces: Sequence[Tensor] = x.split(size // x.element_size())  # type: ignore[no-untyped-call]
    return pieces


class TreeSum:
    """One node's part in a sum along a tree. Partial sums rise to the root, and the result falls back to the leaves.

    A piece moves on as soon as it can, so that each link is used in both directions at once.

    Args:
        x: `(d,)`, the node's summand.
        send: called with a neighbor and a piece.
        is_broadcast: whether the result is the root's vector. Then an empty piece rises, to say who takes part.

    Attributes:
        total: `(d,)`, the result once it is complete.
    """

    def __init__(self, tree: Tree, x: Tensor, send: Callable[[int, Tensor], None], is_broadcast: bool) -> None:
        self.tree = tree
        self.total = x.clone()
        self._send = send
        self._has_summand = bool(tree.children) or bool(x.view(torch.uint8).any())  # a leaf sends no zeros
        pieces = split_into_pieces(self.total)
        self._rising = deque([NO_DATA] if is_broadcast else pieces)  # pieces that have yet to be summed and sent up
        self._falling = deque(pieces)  # pieces that have yet to get their result and be sent down
        # The window limits the pieces that have risen and not come back. If all of a short vector queued on a slow
        # line, TCP's acknowledgments of the way back would wait behind it.
        is_long = x.nbytes > TREE_PIECES * PIECE_BYTES
        self._window = inf if is_broadcast or is_long else 2 * tree.depth + 1

    def advance(self, received: Mapping[int, deque[Tensor]]) -> bool:
        """Use up the pieces that have come from parent and children, and return whether the result is complete."""
        parent = self.tree.parent
        children = self.tree.children
        while self._rising and all(received[child] for child in children) and self._may_rise(received):
            piece = self._rising.popleft()
            for summand in [received[child].popleft() for child in children]:
                if summand.numel():
                    piece.add_(summand.view(piece.dtype))
            if parent is not None:
                self._send(parent, piece if self._has_summand else NO_DATA)
        while self._may_fall(received):
            piece = self._falling.popleft()
            if parent is not None:
                result = received[parent].popleft()
                if result.numel():
                    piece.copy_(result.view(piece.dtype))
            for child in children:
                self._send(child, piece)
        return not self._falling

    def _may_rise(self, received: Mapping[int, deque[Tensor]]) -> bool:
        if self.tree.parent is None:
            return True
        under_way = len(self._falling) - len(received[self.tree.parent]) - len(self._rising)
        return under_way < self._window

    def _may_fall(self, received: Mapping[int, deque[Tensor]]) -> bool:
        """Whether the result of the next piece is known: from the parent, or at the root because it has risen."""
        if self.tree.parent is not None:
            return bool(self._falling and received[self.tree.parent])
        awaits_members = bool(self._rising) and self._rising[0] is NO_DATA  # of a broadcast
        return len(self._falling) > len(self._rising) and not awaits_members
