"""One rank's share of a vector of which several ranks have copies, and how their copies stay equal to the bit.

All ranks step their copies with the same gradient. A method works on a vector of its own, which has one rank's share.
What it changes there is gathered by all: the ranks tell each other the places in main memory, and then move the numbers
on their devices. Free-running streams change a few fragments in a step, so only those move.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import zip_longest
from math import prod

import numpy as np
import torch
from torch import Tensor

from decentral.errors import ConfigError
from decentral.interface.algorithm import Algorithm
from decentral.interface.double_precision import find_widest_dtype
from decentral.interface.peer import Block, Layout
from decentral.interface.written_parts import WrittenParts
from decentral.runtime.transport.groups.node_ranks import NodeRanks

GATHERED_NUMBERS = 1 << 25
"""Numbers of all ranks together in one gather, which needs a buffer of that size."""

Span = tuple[int, int]
"""Start and stop of some numbers of a vector."""


def find_share(numbers: int, index: int, ranks: int) -> slice:
    """Return the share of the rank with an index, in a vector of so many numbers."""
    return slice(numbers * index // ranks, numbers * (index + 1) // ranks)


class Share:
    """This rank's share of a vector `(d,)`: the same number of neighboring numbers at each rank, give or take one.

    Args:
        ranks: those that have copies of the vector.
        layout: of the whole vector.

    Attributes:
        part: of the whole vector, `(n,)`.
        layout: a block for each of the whole layout. That of a parameter which lies partly outside is a vector, and may
            be empty.
        pieces: by block, which of the parameter's numbers the share has.
        written: where the method records what it writes.

    Raises:
        ConfigError: the vector has fewer numbers than there are ranks.
    """

    def __init__(self, ranks: NodeRanks, layout: Layout) -> None:
        self.ranks = ranks
        self._numbers = sum(prod(block.shape) for block in layout)
        if self._numbers < ranks.size:
            raise ConfigError(
                f"found {self._numbers} trained numbers for {ranks.size} ranks of a node; required: one for each rank"
            )
        self.part = find_share(self._numbers, ranks.index, ranks.size)
        self.pieces = [self._find_piece(block) for block in layout]
        self.layout = tuple(map(self._cut_block, layout, self.pieces))
        self.written = WrittenParts()
        self._copied: Tensor | None = None  # the method's vector that the whole one has
        self._copied_version = -1
        self._copied_address = 0
        self._unsent: set[Span] = set()  # changes of the whole vector that the other ranks lack

    def _find_piece(self, block: Block) -> slice:
        start, stop = (min(max(end - block.start, 0), prod(block.shape)) for end in (self.part.start, self.part.stop))
        return slice(start, stop)

    def _cut_block(self, block: Block, piece: slice) -> Block:
        numbers = piece.stop - piece.start
        start = min(max(block.start, self.part.start), self.part.stop) - self.part.start
        return Block(block.name, block.shape if numbers == prod(block.shape) else (numbers,), start)

    def read(self, whole: Tensor, own: Tensor) -> None:
        """Copy the share of `whole: (d,)` to `own: (n,)`, after a step of the optimizer or a load."""
        own.data.copy_(whole[self.part])  # which keeps the version of a vector that has been posted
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
        """Give `whole: (d,)` what the other ranks have written to their shares; all call this together."""
        own = np.array(_join_spans(self._unsent), np.int64)
        self._unsent = set()
        if self.ranks.any("a step", len(own) > 0):
            by_rank = self.ranks.gather_bytes("a step", own.tobytes())
            self._gather_spans_(whole, [np.frombuffer(each, np.int64).reshape(-1, 2).tolist() for each in by_rank])

    def assemble(self, own: Tensor) -> Tensor:
        """Return a new vector `(d,)` from each rank's `own: (n,)`; all call this together."""
        self.ranks.agree("the gathering of a vector")
        whole = own.new_empty(self._numbers)
        whole[self.part] = own
        self._gather_spans_(whole, [[(0, self._numbers)]] * self.ranks.size)
        return whole

    @torch.no_grad()
    def _gather_spans_(self, whole: Tensor, spans_by_rank: Sequence[Sequence[Sequence[int]]]) -> None:
        ranks = self.ranks
        batches_by_rank = []
        for index, spans in enumerate(spans_by_rank):
            share = whole[find_share(self._numbers, index, ranks.size)]
            batches_by_rank.append(_batch_views([share[start:stop] for start, stop in spans], ranks.size))
        for batches in zip_longest(*batches_by_rank, fillvalue=list[Tensor]()):
            sizes = [[len(view) for view in views] for views in batches]
            rows = whole.new_empty(ranks.size, max(map(sum, sizes)))
            packed = [row[: sum(each)].split_with_sizes(each) for row, each in zip(rows, sizes, strict=True)]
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
        ranks: of the node; all call the object together.
    """

    def __init__(self, layout: Layout, copies: Sequence[int], ranks: NodeRanks, device: torch.device) -> None:
        self._layout = layout
        self._ranks = ranks
        self._shares = torch.tensor([1 / count for count in copies], dtype=find_widest_dtype(device), device=device)

    def __call__(self, x: Tensor, dtype: torch.dtype | None = None) -> Tensor:
        """Return `||x||` as `()`, of which `x: (d,)` is this rank's part."""
        norms = torch._foreach_norm([block.of(x) for block in self._layout], dtype=dtype)
        square = torch.stack(norms).square().mul_(self._shares).sum()
        self._ranks.sum_(square)
        return square.sqrt()


def _join_spans(spans: Iterable[Span]) -> list[Span]:
    """Return spans in ascending order, as few as possible."""
    joined: list[Span] = []
    for start, stop in sorted(spans):
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(joined[-1][1], stop)
        else:
            joined.append((start, stop))
    return joined


def _batch_views(views: Sequence[Tensor], ranks: int) -> Iterator[list[Tensor]]:
    """Yield the numbers of one rank's views in lists that fit its row of a gather."""
    most = max(GATHERED_NUMBERS // ranks, 1)
    batch: list[Tensor] = []
    room = most
    for view in views:
        for piece in torch.split(view, most):
            if len(piece) > room:
                yield batch
                batch = []
                room = most
            batch.append(piece)
            room -= len(piece)
    if batch:
        yield batch


def check_method_takes_shares(method: Algorithm) -> None:
    """Check that each rank of a node can run a method on its own part of the model.

    Raises:
        ConfigError: the method needs whole parameters, or would part the ranks' steps.
    """
    name = type(method).__name__
    if method.needs_whole_model:
        raise ConfigError(
            f"{name} with these options needs whole parameters, and each rank of a node exchanges a part; use another "
            "method or variant, or leave ranks_per_node out",
            ("algorithm",),
        )
    if method.works_on_request:
        raise ConfigError(
            f"with {name} a rank computes when a token or a job reaches it, but the ranks of a node must compute "
            "together; use a gossip method, or leave ranks_per_node out",
            ("algorithm",),
        )
