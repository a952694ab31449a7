"""One rank's share of a vector of which all ranks of a node have copies, and how the copies stay equal to the bit.

All ranks step their copies of the *whole* vector with the same gradient. Each rank's method works on a separate
vector, *own*, which has only that rank's share. What the method changes there is then gathered by all ranks: they tell
each other the changed places through CPU memory, and move the numbers on their devices. Asynchronous streams change
a few fragments in a step, so only those fragments move.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from math import prod

import numpy as np
import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.peer import Block, Layout
from decentral.interface.written_parts import WrittenParts
from decentral.primitives.placement import find_widest_dtype
from decentral.runtime.transport.groups.node_ranks import NodeRanks

GATHERED_NUMBERS = 1 << 25
"""Numbers of all ranks together in one gather, which needs a buffer of that size."""

Span = tuple[int, int]
"""Start and stop of consecutive numbers of a vector."""


def find_share(numbers: int, index: int, ranks: int) -> slice:
    """Return the share of rank `index`, among `ranks` ranks of a node, in a vector of length `numbers`."""
    return slice(numbers * index // ranks, numbers * (index + 1) // ranks)


class Share:
    """This rank's share of a vector `(d,)`: n consecutive numbers, where n differs by at most one between ranks.

    Args:
        ranks: the ranks that have copies of the vector.
        layout: of the whole vector.

    Attributes:
        part: where the share lies in the whole vector.
        layout: of the share, with a block for each parameter of the whole layout. The block of a parameter that is not
            wholly inside the share is flat, and may be empty.
        pieces: for each parameter, which of its flattened numbers are in the share.
        written: where the method records which parts of its vector it writes.

    Raises:
        ConfigError: the vector has fewer numbers than there are ranks.
    """

    def __init__(self, ranks: NodeRanks, layout: Layout) -> None:
        self.ranks = ranks
        self._numbers = sum(prod(block.shape) for block in layout)
        if self._numbers < ranks.size:
            raise ConfigError(
                f"found {self._numbers} trained elements for {ranks.size} ranks of a node; required: at least one "
                "element per rank"
            )
        self.part = find_share(self._numbers, ranks.index, ranks.size)
        self.pieces = [self._find_piece(block) for block in layout]
        self.layout = tuple(map(self._cut_block, layout, self.pieces))
        self.written = WrittenParts()
        # The method's vector, its version and its address, when it last agreed with the whole vector.
        self._copied: Tensor | None = None
        self._copied_version = -1
        self._copied_address = 0
        self._unsent: set[Span] = set()  # changes of the whole vector that the other ranks lack

    def _find_piece(self, block: Block) -> slice:
        size = prod(block.shape)
        start = min(max(self.part.start - block.start, 0), size)
        stop = min(max(self.part.stop - block.start, 0), size)
        return slice(start, stop)

    def _cut_block(self, block: Block, piece: slice) -> Block:
        numbers = piece.stop - piece.start
        start = min(max(block.start, self.part.start), self.part.stop) - self.part.start
        return Block(block.name, block.shape if numbers == prod(block.shape) else (numbers,), start)

    def read(self, whole: Tensor, own: Tensor) -> None:
        """Copy the share of `whole: (d,)` to `own: (n,)`, after a step of the optimizer or a load."""
        own.data.copy_(whole[self.part])  # `data` keeps the version, by which a posted vector is checked
        self._note_copied(own)

    @torch.no_grad()
    def write_(self, whole: Tensor, own: Tensor) -> None:
        """Copy to `whole: (d,)` what has changed in `own: (n,)`; the other ranks get it with the next `gather_`."""
        is_same_memory = own is self._copied and own.data_ptr() == self._copied_address
        if is_same_memory and own._version == self._copied_version:
            return
        spans = self.written.pop(own, self._copied_version if is_same_memory else -1)
        for start, stop in _join_spans(spans):
            whole[self.part][start:stop] = own[start:stop]
        self._unsent |= spans
        self._note_copied(own)

    def _note_copied(self, own: Tensor) -> None:
        self._copied = own
        self._copied_version = own._version
        self._copied_address = own.data_ptr()

    def mark_changed(self) -> None:
        """Let the next `gather_` send all of this share."""
        self._unsent = {(0, self.part.stop - self.part.start)}

    def gather_(self, whole: Tensor) -> None:
        """Bring into `whole: (d,)` what the other ranks have written to their shares. All ranks call this together."""
        unsent = np.array(_join_spans(self._unsent), np.int64)
        self._unsent = set()
        if self.ranks.any("a step", len(unsent) > 0):
            contents = self.ranks.gather_bytes("a step", unsent.tobytes())
            spans_by_rank = [np.frombuffer(content, np.int64).reshape(-1, 2).tolist() for content in contents]
            self._gather_spans_(whole, spans_by_rank)

    def assemble(self, own: Tensor) -> Tensor:
        """Return a new vector `(d,)` made of each rank's `own: (n,)`. All ranks call this together."""
        self.ranks.agree("the gathering of a vector")
        whole = own.new_empty(self._numbers)
        whole[self.part] = own
        self._gather_spans_(whole, [[(0, self._numbers)]] * self.ranks.size)  # slicing cuts each span to its share
        return whole

    @torch.no_grad()
    def _gather_spans_(self, whole: Tensor, spans_by_rank: Sequence[Sequence[Sequence[int]]]) -> None:
        """Copy some spans of each rank's share into `whole` at all other ranks; spans count from a share's start.

        Each all-gather carries one batch of every rank, packed into that rank's row of a buffer.
        """
        ranks = self.ranks
        batches_by_rank = []
        for index, spans in enumerate(spans_by_rank):
            share = whole[find_share(self._numbers, index, ranks.size)]
            batches_by_rank.append(_batch_views([share[start:stop] for start, stop in spans], ranks.size))
        for batches in zip_longest(*batches_by_rank, fillvalue=list[Tensor]()):
            sizes = [[len(view) for view in views] for views in batches]
            rows = whole.new_empty(ranks.size, max(map(sum, sizes)))
            packed = [row[: sum(lengths)].split_with_sizes(lengths) for row, lengths in zip(rows, sizes, strict=True)]
            if batches[ranks.index]:
                torch._foreach_copy_(packed[ranks.index], batches[ranks.index])
            ranks.all_gather_(rows)
            for index, views in enumerate(batches):
                if views and index != ranks.index:
                    torch._foreach_copy_(views, packed[index])


class NormOverParts:
    """Computes norms of vectors that are divided over the ranks of a node.

    Args:
        layout: of this rank's part.
        copies: for each block, how many ranks have the same numbers in their parts.
        ranks: the ranks of the node, which all call this object together.
    """

    def __init__(self, layout: Layout, copies: Sequence[int], ranks: NodeRanks, device: torch.device) -> None:
        self._layout = layout
        self._ranks = ranks
        dtype = find_widest_dtype(device)
        # Numbers that several ranks have must count only once in the sum over ranks.
        self._block_weights = torch.tensor([1 / count for count in copies], dtype=dtype, device=device)

    def __call__(self, x: Tensor, dtype: torch.dtype | None = None) -> Tensor:
        """Return the Euclidean norm `()` of the vector of which `x` is this rank's part."""
        norms = torch._foreach_norm([block.of(x) for block in self._layout], dtype=dtype)
        square = torch.stack(norms).square().mul_(self._block_weights).sum()
        self._ranks.sum_(square)
        return square.sqrt()


def _join_spans(spans: Iterable[Span]) -> list[Span]:
    """Return the spans in ascending order, with those that overlap or touch joined into one."""
    joined: list[Span] = []
    for start, stop in sorted(spans):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], stop)
        else:
            joined.append((start, stop))
    return joined


def _batch_views(views: Sequence[Tensor], ranks: int) -> Iterator[list[Tensor]]:
    """Group one rank's views into batches that fit its row of a gather's buffer; a longer view is split."""
    row_numbers = max(GATHERED_NUMBERS // ranks, 1)
    batch: list[Tensor] = []
    room = row_numbers
    for view in views:
        for piece in torch.split(view, row_numbers):
            if len(piece) > room:
                yield batch
                batch = []
                room = row_numbers
            batch.append(piece)
            room -= len(piece)
    if batch:
        yield batch


def check_method_takes_shares(method: Algorithm) -> None:
    """Check that each rank of a node can run a method on its own part of the model.

    Raises:
        ConfigError: the method needs whole parameters, or the ranks of a node would compute at different times.
    """
    name = type(method).__name__
    if method.needs_whole_model:
        raise ConfigError(
            f"{name} with these options needs whole parameters, but each rank of a node exchanges only a shard; use "
            "another method or variant, or omit ranks_per_node",
            ("algorithm",),
        )
    if method.works_on_request:
        raise ConfigError(
            f"with {name} a rank computes when a token or a work item reaches it, but the ranks of a node must compute "
            "together; use a gossip method, or omit ranks_per_node",
            ("algorithm",),
        )
