"""The two hops along the stars of a complete graph, as two all-to-all collectives. They give the same bits as sends.

Each node first sends the part of tree i to node i. It then fills its inbox with copies of its own part's result, and
all parts return the way they came. An all-gather would need parts of one size, and a group of the nodes alone.

The sizes are listed once, so the host's work in a step does not grow with the number of nodes.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

from torch import Tensor

from decentral.topology.trees.hops import AllToAll, Stage, divide_among_trees
from decentral.topology.trees.packing import Packing

Combine = Callable[[Tensor, Tensor], None]
"""Takes rows that a node has received into its own part. It may change the rows, and a row may repeat the part."""


class BlockStars:
    """The hops of a node's messages, in the buffer of `plan_hops`.

    Args:
        parts: as `place_parts` returns them, in blocks.
    """

    def __init__(self, parts: Sequence[tuple[int, int]], node: int, block_bytes: int) -> None:
        self._start, self._stop = (block * block_bytes for block in parts[node])
        self._part_sizes = [(stop - start) * block_bytes for start, stop in parts]
        self._inbox_sizes = [self._part_sizes[node]] * len(parts)
        self._part_sizes[node] = self._inbox_sizes[node] = 0

    def list_stages(
        self, messages: Tensor, encode_others: Callable[[], None], encode_own: Callable[[], None]
    ) -> list[Stage[Tensor]]:
        """Return the stages after which `messages` begins with those of all roots."""
        own = messages[self._start : self._stop]
        inbox = messages[self._stop :]

        def encode_copies() -> None:
            encode_own()
            inbox.view(len(self._inbox_sizes) - 1, len(own)).copy_(own)

        upward = AllToAll(messages[: self._start], self._part_sizes, inbox, self._inbox_sizes)
        return [Stage(encode_others, all_to_all=upward), Stage(encode_copies, all_to_all=upward.reverse())]


class ByteStars:
    """The all-reduce of a vector of bytes, with which its buffer begins. The node sends to itself too."""

    def __init__(self, packing: Packing, node: int, nbytes: int) -> None:
        bounds = divide_among_trees(packing, nbytes)
        self._own = slice(bounds[node], bounds[node + 1])
        self._part_sizes = [stop - start for start, stop in pairwise(bounds)]
        self._inbox_sizes = [self._part_sizes[node]] * len(self._part_sizes)
        self._nbytes = nbytes
        self.buffer_bytes = nbytes + sum(self._inbox_sizes)

    def list_stages(self, buffer: Tensor, combine_: Combine) -> list[Stage[Tensor]]:
        """Return the stages after which the vector has taken in those of all nodes."""
        own = buffer[self._own]
        inbox = buffer[self._nbytes :]
        rows = inbox.view(len(self._inbox_sizes), len(own))

        def combine_copies() -> None:
            combine_(own, rows)
            rows.copy_(own)

        upward = AllToAll(buffer[: self._nbytes], self._part_sizes, inbox, self._inbox_sizes)
        return [Stage(lambda: None, all_to_all=upward), Stage(combine_copies, all_to_all=upward.reverse())]
