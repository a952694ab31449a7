"""One node's transfers in an all-reduce along the trees of a packing, stage by stage; `packing.py` has the timetable.

The node's buffer begins with its own message, which has a part for each tree. The result later takes the place of that
message. The inbox follows, with room for each message of a child. Positions count units, which may be bytes or blocks.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Generic, NamedTuple, TypeVar

import numpy as np

from decentral.topology.trees.packing import Packing

Message = TypeVar("Message")


class AllToAll(NamedTuple, Generic[Message]):
    """One collective in which a node sends a part of one vector to each node, and receives the parts of another.

    The sizes are those of the parts, by node.
    """

    sent: Message
    sent_sizes: list[int]
    received: Message
    received_sizes: list[int]

    def reverse(self) -> "AllToAll[Message]":
        """Return the collective that takes each part back."""
        return AllToAll(self.received, self.received_sizes, self.sent, self.sent_sizes)


class Stage(NamedTuple, Generic[Message]):
    """A node computes, then sends and receives, and begins its next stage once all has arrived.

    Two neighbors list the messages between them in the same order. The memory of a receive may be written as soon as
    its message has been sent, also before the receiver has reached this stage.

    Attributes:
        sends, receives: messages with the node at the other end.
        maximum: is replaced by its elementwise maximum over all nodes, by a collective.
        all_to_all: takes the place of a send to each node, and of a receive from each.
        result: once the stage has ended, these parts hold the same bytes on all nodes. Only the last stage of an
            exchange by sends and receives has them.
    """

    compute: Callable[[], object]
    sends: Sequence[tuple[int, Message]] = ()
    receives: Sequence[tuple[int, Message]] = ()
    maximum: Message | None = None
    all_to_all: AllToAll[Message] | None = None
    result: Sequence[Message] = ()


class Chunk(NamedTuple):
    """One slice of one tree's part, to which the node adds its children's messages."""

    tree: int
    start: int  # in the buffer
    stop: int
    inbox: int  # where the children's messages begin, one after the other
    children: int


class Transfer(NamedTuple):
    """A span of the buffer that is sent to a neighbor, or received from it."""

    neighbor: int
    start: int
    stop: int


@dataclass
class Hop:
    """The chunks that a node sums at the start of a stage, and the transfers of that stage."""

    sums: list[Chunk] = field(default_factory=list)
    sends: list[Transfer] = field(default_factory=list)
    receives: list[Transfer] = field(default_factory=list)


def divide_among_trees(packing: Packing, units: int, phase: float = 0.5) -> list[int]:
    """Return the bounds of each tree's part of some units, from 0 to `units`; `phase` in [0, 1) rounds them."""
    inner = np.floor(np.cumsum(packing.weights[:-1]) * units + phase).astype(np.int64)
    return [0, *np.minimum(inner, units).tolist(), units]


def place_parts(packing: Packing, node: int, sizes: Sequence[int]) -> list[tuple[int, int]]:
    """Return the start and stop of each tree's part in a node's message, which ends with those of its own roots.

    What the node sends to other roots is then one span, as a collective needs it.
    """
    order = np.argsort(packing.parents[:, node] < 0, kind="stable")
    stops = np.empty(len(sizes), np.int64)
    stops[order] = np.cumsum(np.asarray(sizes)[order])
    return [(stop - size, stop) for size, stop in zip(sizes, stops.tolist(), strict=True)]


def plan_hops(packing: Packing, node: int, parts: Sequence[tuple[int, int]], unit_bytes: int) -> tuple[list[Hop], int]:
    """Return a node's hops, of which all nodes have equally many, and the units of its buffer.

    Args:
        parts: the start and stop of each tree's part in the node's own message.
        unit_bytes: the size of a unit, by which the number of slices is chosen.
    """
    inbox = max(stop for _, stop in parts)
    slices = packing.count_slices(inbox * unit_bytes)
    depth = packing.depth
    hops = [Hop() for _ in range(slices + max(2 * depth - 1, 0))]
    for tree, (first, last) in enumerate(parts):
        if first == last:
            continue
        parent = int(packing.parents[tree, node])
        children = np.flatnonzero(packing.parents[tree] == node).tolist()
        level = int(packing.depths[tree, node])
        cuts = [first + (last - first) * index // slices for index in range(slices + 1)]
        for index, (start, stop) in enumerate(pairwise(cuts)):
            if start == stop:
                continue
            up = index + depth - level
            down = index + depth + level
            hops[up].sums.append(Chunk(tree, start, stop, inbox, len(children)))
            if parent >= 0:
                hops[up].sends.append(Transfer(parent, start, stop))
                hops[down - 1].receives.append(Transfer(parent, start, stop))
            for child in children:
                hops[up - 1].receives.append(Transfer(child, inbox, inbox + stop - start))
                hops[down].sends.append(Transfer(child, start, stop))
                inbox += stop - start
    for hop in hops:
        # Each node begins with the receiver after itself. In a common order, all would queue at the same receiver.
        hop.sends.sort(key=lambda transfer: (transfer.neighbor < node, transfer.neighbor))
    return hops, inbox


def plan_byte_hops(packing: Packing, node: int, nbytes: int) -> tuple[list[Hop], int]:
    """Return what `plan_hops` does, for a vector of bytes in which the trees' parts follow each other."""
    return plan_hops(packing, node, [*pairwise(divide_among_trees(packing, nbytes))], 1)
