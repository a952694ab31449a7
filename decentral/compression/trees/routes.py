"""Where the norms and blocks of a bucket go, as one node sees it.

Each parameter's blocks are divided among the trees by their weights, so a block's root depends on its parameter's size
and its offset alone. Buckets and slices only decide which blocks travel together, and change no bit of the mean.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

import numpy as np

from decentral.compression.trees.block_codes import TREE_CODES, is_rotated
from decentral.compression.trees.header import count_header_bytes
from decentral.compression.trees.matrix import Matrix
from decentral.primitives.pieces import Piece, Slot
from decentral.primitives.quantizer import BLOCK
from decentral.topology.trees.hops import Chunk, divide_among_trees, place_parts, plan_hops
from decentral.topology.trees.packing import Packing

_GOLDEN_RATIO = 0.6180339887498949


class BlockRun(NamedTuple):
    """Consecutive blocks of one parameter or rider within a chunk; the fields are those of `Piece`."""

    first: int
    blocks: int
    message: int
    inbox: int
    children: int
    stride: int


class BucketRoutes:
    """The hops of one average.

    Args:
        matrices: the parameters, in the order in which their gradients follow each other in the bucket.
        sends_norms: whether the nodes agree on the norms by hops of their own, before those of the blocks.
        riders: the bytes of each vector that travels within the messages; see `riders.py`.

    Attributes:
        starts: of each parameter in the bucket, and the bucket's length.
        norm_bytes: of the bucket's norms, with their header.
        parts: the first block of each tree in the node's message, and the block after its last.
        sizes: the bytes of the norms that have their own hops, and of one message for the whole bucket.
        bytes_sent: by this node in one average.
    """

    def __init__(
        self,
        matrices: Sequence[Matrix],
        packing: Packing,
        node: int,
        bits: int,
        *,
        sends_norms: bool = True,
        riders: Sequence[int] = (),
    ) -> None:
        self.matrices = matrices
        self.packing = packing
        self.node = node
        self.bits = bits
        self.block_bytes = TREE_CODES[bits].count_bytes(BLOCK)
        self.starts = [*accumulate((matrix.size for matrix in matrices), initial=0)]
        norm_starts = [start * is_rotated(bits) for start in locate_norms(matrices)]
        self.norm_bytes = norm_starts[-1]
        places = zip(self.starts, matrices, norm_starts, strict=False)
        self.slots = [Slot(start, *matrix, norms) for start, matrix, norms in places if matrix.size]
        self.rider_blocks = [-(-nbytes // self.block_bytes) for nbytes in riders]
        # By parameter and rider, the bounds of each tree's blocks. The size decides which trees get the odd blocks.
        sizes = [*(slot.rows * slot.columns for slot in self.slots), *(BLOCK * count for count in self.rider_blocks)]
        self._shares = [divide_among_trees(packing, -(-size // BLOCK), size * _GOLDEN_RATIO % 1) for size in sizes]
        trees = range(len(packing.weights))
        blocks = [sum(bounds[tree + 1] - bounds[tree] for bounds in self._shares) for tree in trees]
        self.parts = place_parts(packing, node, blocks)
        self.sizes = (self.norm_bytes * sends_norms, sum(blocks) * self.block_bytes)
        self.hops, self.block_buffer = plan_hops(packing, node, self.parts, self.block_bytes)
        self.bytes_sent = count_vector_bytes(packing, node, self.sizes[0])
        self.bytes_sent += int(packing.count_neighbors(node) @ blocks) * self.block_bytes

    def list_pieces(self, chunk: Chunk) -> list[Piece]:
        """Return the parameters' blocks in a chunk."""
        return [Piece(*self.slots[index], *run) for index, run in self._list_runs(chunk) if index < len(self.slots)]

    def list_rider_runs(self, chunk: Chunk) -> list[tuple[int, BlockRun]]:
        """Return the riders' blocks in a chunk, each run with the index of its rider."""
        return [(index - len(self.slots), run) for index, run in self._list_runs(chunk) if index >= len(self.slots)]

    def _list_runs(self, chunk: Chunk) -> Iterator[tuple[int, BlockRun]]:
        """A tree's part has its blocks of each parameter in turn, and then those of each rider."""
        tree = chunk.tree
        lengths = (bounds[tree + 1] - bounds[tree] for bounds in self._shares)
        starts = [*accumulate(lengths, initial=self.parts[tree][0])]
        for index in range(bisect_right(starts, chunk.start) - 1, bisect_right(starts, chunk.stop - 1)):
            start = max(starts[index], chunk.start)
            blocks = min(starts[index + 1], chunk.stop) - start
            first = self._shares[index][tree] + start - starts[index]
            inbox = chunk.inbox + start - chunk.start
            if blocks:
                yield index, BlockRun(first, blocks, start, inbox, chunk.children, chunk.stop - chunk.start)


def locate_norms(matrices: Sequence[Matrix]) -> list[int]:
    """Return the first byte of each matrix's codes in a bucket's norms, which begin with a header, and their length."""
    return [*accumulate((matrix.norm_bytes for matrix in matrices), initial=count_header_bytes(len(matrices)))]


def count_vector_bytes(packing: Packing, node: int, nbytes: int) -> int:
    """Return the bytes that a node sends in the all-reduce of a vector of bytes, such as the norms or a mask."""
    return int(packing.count_neighbors(node) @ np.diff(divide_among_trees(packing, nbytes)))
