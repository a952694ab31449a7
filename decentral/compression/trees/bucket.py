"""The stages in which one node averages one bucket of gradients. Real ranks and the simulator run the same.

First the nodes agree on the norms, whose maximum travels along the trees. Then the messages do. Each parameter's blocks
are divided among the trees by their weights, so a block's root depends on its parameter's size and its offset alone.
Buckets and slices only decide which blocks travel together, and change no bit of the mean.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from decentral.compression.trees.block_codes import TREE_CODES, has_error_feedback, is_rotated
from decentral.compression.trees.header import count_header_bytes
from decentral.compression.trees.matrix import Matrix
from decentral.primitives.dispatch import can_run_kernels, runs_on_kernels
from decentral.primitives.hops import decode_pieces_, encode_pieces_
from decentral.primitives.pieces import Operands, Piece, PieceTable, Slot
from decentral.primitives.quantizer import BLOCK
from decentral.primitives.warm_up import prepare_tree_loops
from decentral.topology.trees.hops import Chunk, Hop, Stage, Transfer, divide_among_trees, plan_hops
from decentral.topology.trees.packing import Packing

_GOLDEN_RATIO = 0.6180339887498949


class BucketRoutes:
    """Where the norms and blocks of some parameters go, as one node sees it.

    Args:
        matrices: the parameters, in the order in which their gradients follow each other in the bucket.

    Attributes:
        starts: of each parameter in the bucket, and the bucket's length.
        sizes: the bytes of the bucket's norms with their header, and of one message for the whole bucket.
        bytes_sent: by this node in one average.
    """

    def __init__(self, matrices: Sequence[Matrix], packing: Packing, node: int, bits: int) -> None:
        self.matrices = matrices
        self.packing = packing
        self.node = node
        self.bits = bits
        self.block_bytes = TREE_CODES[bits].count_bytes(BLOCK)
        self.starts = [*accumulate((matrix.size for matrix in matrices), initial=0)]
        norm_sizes = (count_header_bytes(len(matrices)), *(matrix.norm_bytes for matrix in matrices))
        norm_starts = [*accumulate(size * is_rotated(bits) for size in norm_sizes)]
        places = zip(self.starts, matrices, norm_starts, strict=False)
        self.slots = [Slot(start, *matrix, norms) for start, matrix, norms in places if matrix.size]
        # By parameter, the bounds of each tree's blocks. The size decides which trees get the odd blocks.
        sizes = [slot.rows * slot.columns for slot in self.slots]
        self._shares = [divide_among_trees(packing, -(-size // BLOCK), size * _GOLDEN_RATIO % 1) for size in sizes]
        self._bounds = [sum(bounds[tree] for bounds in self._shares) for tree in range(len(packing.weights) + 1)]
        self.norm_hops, self.norm_buffer = _plan_byte_hops(packing, node, norm_starts[-1])
        self.hops, self.block_buffer = plan_hops(packing, node, self._bounds, self.block_bytes)
        self.sizes = (norm_starts[-1], self._bounds[-1] * self.block_bytes)
        self.bytes_sent = _count_sent(self.norm_hops) + _count_sent(self.hops) * self.block_bytes

    def list_pieces(self, chunk: Chunk) -> Iterator[Piece]:
        """Yield the runs of blocks that make up a chunk. A tree's part has its blocks of each parameter in turn."""
        tree = chunk.tree
        lengths = (bounds[tree + 1] - bounds[tree] for bounds in self._shares)
        starts = [*accumulate(lengths, initial=self._bounds[tree])]
        for index in range(bisect_right(starts, chunk.start) - 1, bisect_right(starts, chunk.stop - 1)):
            start = max(starts[index], chunk.start)
            blocks = min(starts[index + 1], chunk.stop) - start
            first = self._shares[index][tree] + start - starts[index]
            inbox = chunk.inbox + start - chunk.start
            if blocks:
                yield Piece(*self.slots[index], first, blocks, start, inbox, chunk.children, chunk.stop - chunk.start)


class BucketProgram:
    """Turns the routes of a bucket into the stages of each step.

    Args:
        terms: the number of gradients in the sum, by which it is divided.
        device: on which the node computes and from which it sends.
        has_collective: whether a stage may ask for a maximum over all nodes, in place of the norms' hops.
    """

    def __init__(self, routes: BucketRoutes, terms: int, device: torch.device, *, has_collective: bool = False) -> None:
        self.routes = routes
        self._has_collective = has_collective
        by_hop = [[piece for chunk in hop.sums for piece in routes.list_pieces(chunk)] for hop in routes.hops]
        self._first_pieces = [*accumulate(map(len, by_hop), initial=0)]
        pieces = [piece for hop_pieces in by_hop for piece in hop_pieces]
        self.table = PieceTable(routes.slots, pieces, TREE_CODES[routes.bits], terms, device)
        if device.type == "cuda" and can_run_kernels(device):
            from decentral.primitives.kernels.hops import upload_tasks

            upload_tasks(self.table)  # on this thread's stream, for which all lanes wait
        self._union_plans: dict[int, tuple[list[Hop], int]] = {}  # by the bytes of the vector

    def allocate(self, gradient: Tensor, errors: Tensor, nonfinite: Tensor, step: int) -> Operands:
        """Return the operands of one average, with new memory for its norms and messages."""
        routes = self.routes
        norm_bytes = routes.sizes[0] if self._has_collective else routes.norm_buffer  # a collective needs no inbox
        norms = gradient.new_empty(norm_bytes, dtype=torch.uint8)
        messages = gradient.new_empty(routes.block_buffer * routes.block_bytes, dtype=torch.uint8)
        return Operands(norms, messages, errors, nonfinite, step)

    def list_norm_stages(self, operands: Operands) -> list[Stage[Tensor]]:
        """Return the stages that replace the node's header and norms by the maximum over all nodes."""
        if self._has_collective:
            return [Stage(lambda: None, maximum=operands.norms[: self.routes.sizes[0]])]
        return _list_byte_stages(operands.norms, self.routes.norm_hops, _take_maxima)

    def list_hop_stages(self, gradient: Tensor, operands: Operands) -> list[Stage[Tensor]]:
        """Return the stages that make the gradient the mean, once the nodes have the same norms."""
        routes = self.routes
        stages = []
        for hop, first, stop in zip(routes.hops, self._first_pieces, self._first_pieces[1:], strict=False):
            sends = _view_spans(operands.messages, hop.sends, routes.block_bytes)
            receives = _view_spans(operands.messages, hop.receives, routes.block_bytes)
            stages.append(Stage(partial(encode_pieces_, gradient, operands, self.table, first, stop), sends, receives))
        return [*stages, Stage(partial(decode_pieces_, gradient, operands, self.table))]

    def list_union_stages(self, parts: Sequence[Tensor]) -> tuple[Sequence[Tensor], list[Stage[Tensor]]]:
        """Return copies of some vectors of uint8, and the stages that set each bit of them that any node has set."""
        sizes = [*map(len, parts)]
        nbytes = sum(sizes)
        if nbytes not in self._union_plans:
            self._union_plans[nbytes] = _plan_byte_hops(self.routes.packing, self.routes.node, nbytes)
        hops, buffer_bytes = self._union_plans[nbytes]
        buffer = parts[0].new_empty(buffer_bytes)
        union = torch.cat([*parts], out=buffer[:nbytes])
        return union.split(sizes), _list_byte_stages(buffer, hops, _take_union)  # type: ignore[no-untyped-call]


def prepare_averages(bits: int, like: Tensor) -> None:
    """Compile what averages gradients with the dtype and the device of `like`, before a step would wait for it."""
    prepare_tree_loops(like)
    if runs_on_kernels(like):
        from decentral.primitives.kernels.hops import compile_hops

        compile_hops(TREE_CODES[bits], has_error_feedback(bits), like.dtype, like.device)


def count_union_bytes(packing: Packing, node: int, nbytes: int) -> int:
    """Return the bytes that a node sends in the stages of `list_union_stages`, for vectors of so many bytes."""
    return _count_sent(_plan_byte_hops(packing, node, nbytes)[0])


def _plan_byte_hops(packing: Packing, node: int, nbytes: int) -> tuple[list[Hop], int]:
    return plan_hops(packing, node, divide_among_trees(packing, nbytes), 1)


def _list_byte_stages(
    buffer: Tensor, hops: Sequence[Hop], combine_: Callable[[Tensor, Tensor], None]
) -> list[Stage[Tensor]]:
    """Return the stages of an all-reduce in which `combine_(own, received)` takes in the rows of a node's children."""

    def combine_chunks(chunks: Sequence[Chunk]) -> None:
        for _, start, stop, inbox, children in chunks:
            if children:
                combine_(buffer[start:stop], buffer[inbox : inbox + children * (stop - start)].view(children, -1))

    return [
        Stage(
            partial(combine_chunks, hop.sums), _view_spans(buffer, hop.sends, 1), _view_spans(buffer, hop.receives, 1)
        )
        for hop in hops
    ]


def _take_maxima(own: Tensor, received: Tensor) -> None:
    torch.maximum(own, received.amax(0), out=own)


def _take_union(own: Tensor, received: Tensor) -> None:
    for row in received:
        own.bitwise_or_(row)


def _view_spans(buffer: Tensor, transfers: Sequence[Transfer], unit_bytes: int) -> list[tuple[int, Tensor]]:
    return [(neighbor, buffer[start * unit_bytes : stop * unit_bytes]) for neighbor, start, stop in transfers]


def _count_sent(hops: Sequence[Hop]) -> int:
    return sum(stop - start for hop in hops for _, start, stop in hop.sends)
