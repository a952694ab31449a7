"""The stages in which one node averages one bucket of gradients. Real ranks and the simulator run the same.

First the nodes agree on the norms, whose maximum travels along the trees. Then the messages do.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.compression.trees.block_codes import TREE_CODES
from decentral.compression.trees.routes import BucketRoutes
from decentral.compression.trees.stars import BlockStars, ByteStars, Combine
from decentral.primitives.dispatch import can_run_kernels
from decentral.primitives.hops import decode_pieces_, encode_pieces_
from decentral.primitives.pieces import Operands, PieceTable
from decentral.topology.trees.hops import Chunk, Hop, Stage, Transfer, plan_byte_hops


class BucketProgram:
    """Turns the routes of a bucket into the stages of each step.

    Args:
        terms: the number of gradients in the sum, by which it is divided.
        device: on which the node computes and from which it sends.
        has_collective: whether hops are collectives, in place of sends and receives. It requires `has_all_stars`.
        shares_collective: whether other shards take part in each collective too, with programs of their own. All of
            them must then run `list_norm_stages` and `list_hop_stages` equally often.
    """

    def __init__(
        self,
        routes: BucketRoutes,
        terms: int,
        device: torch.device,
        *,
        has_collective: bool = False,
        shares_collective: bool = False,
    ) -> None:
        self.routes = routes
        self._has_own_collective = has_collective and not shares_collective
        self._block_stars = BlockStars(routes.parts, routes.node, routes.block_bytes) if has_collective else None
        self._norms = _plan_vector(routes, routes.sizes[0], has_collective=has_collective)
        by_hop = [[piece for chunk in hop.sums for piece in routes.list_pieces(chunk)] for hop in routes.hops]
        self._piece_spans = [*pairwise(accumulate(map(len, by_hop), initial=0))]
        pieces = [piece for hop_pieces in by_hop for piece in hop_pieces]
        self.table = PieceTable(routes.slots, pieces, TREE_CODES[routes.bits], terms, device)
        if device.type == "cuda" and can_run_kernels(device):
            from decentral.primitives.kernels.hops import upload_tasks

            upload_tasks(self.table)  # on this thread's stream, for which all lanes wait
        self._union_plans: dict[int, ByteHops | ByteStars] = {}  # by the bytes of the vector

    def allocate(
        self, gradient: Tensor, errors: Tensor, nonfinite: Tensor, step: int, norms: Tensor | None = None
    ) -> Operands:
        """Return the operands of one average, with new memory for its messages, and for its norms unless given."""
        routes = self.routes
        if norms is None:
            norm_bytes = routes.norm_bytes if self._has_own_collective else self._norms.buffer_bytes
            norms = gradient.new_empty(norm_bytes, dtype=torch.uint8)
        messages = gradient.new_empty(routes.block_buffer * routes.block_bytes, dtype=torch.uint8)
        return Operands(norms, messages, errors, nonfinite, step)

    def list_norm_stages(self, operands: Operands) -> list[Stage[Tensor]]:
        """Return the stages that replace the node's header and norms by the maximum over all nodes."""
        if self._has_own_collective:
            return [Stage(lambda: None, maximum=operands.norms)]
        return self._norms.list_stages(operands.norms, take_maxima)

    def list_hop_stages(
        self, gradient: Tensor, operands: Operands, combine_riders: Callable[[int], None] | None = None
    ) -> list[Stage[Tensor]]:
        """Return the stages that make the gradient the mean, once the nodes have the same norms.

        Args:
            combine_riders: is called with the index of each hop, before its messages are sent.
        """

        def encode(hop: int) -> None:
            encode_pieces_(gradient, operands, self.table, *self._piece_spans[hop])
            if combine_riders is not None:
                combine_riders(hop)

        encodings = [partial(encode, hop) for hop in range(len(self._piece_spans))]
        decoding = Stage[Tensor](partial(decode_pieces_, gradient, operands, self.table))
        if self._block_stars is not None:
            return [*self._block_stars.list_stages(operands.messages, *encodings), decoding]
        view = partial(_view_spans, operands.messages, unit_bytes=self.routes.block_bytes)
        hops = zip(encodings, self.routes.hops, strict=True)
        stages = [Stage(compute, view(hop.sends), view(hop.receives)) for compute, hop in hops]
        size = self.routes.block_bytes
        parts = [operands.messages[start * size : stop * size] for start, stop in self.routes.parts]
        return [*stages[:-1], stages[-1]._replace(result=parts), decoding]

    def list_union_stages(self, parts: Sequence[Tensor]) -> tuple[Sequence[Tensor], list[Stage[Tensor]]]:
        """Return copies of some vectors of uint8, and the stages that set each bit of them that any node has set."""
        sizes = [*map(len, parts)]
        nbytes = sum(sizes)
        if nbytes not in self._union_plans:
            # Another shard may have no mask, and would not join a collective.
            self._union_plans[nbytes] = _plan_vector(self.routes, nbytes, has_collective=self._has_own_collective)
        plan = self._union_plans[nbytes]
        buffer = parts[0].new_empty(plan.buffer_bytes)
        union = torch.cat([*parts], out=buffer[:nbytes])
        return union.split_with_sizes(sizes), plan.list_stages(buffer, _take_union)


class ByteHops(NamedTuple):
    """The all-reduce of a vector of bytes by sends and receives. Its buffer begins with the vector."""

    hops: list[Hop]
    buffer_bytes: int
    nbytes: int

    def list_stages(self, buffer: Tensor, combine_: Combine) -> list[Stage[Tensor]]:
        """Return the stages after which the vector has taken in those of all nodes."""

        def combine_chunks(chunks: Sequence[Chunk]) -> None:
            for _, start, stop, inbox, children in chunks:
                if children:
                    combine_(buffer[start:stop], buffer[inbox : inbox + children * (stop - start)].view(children, -1))

        view = partial(_view_spans, buffer, unit_bytes=1)
        stages = [Stage(partial(combine_chunks, hop.sums), view(hop.sends), view(hop.receives)) for hop in self.hops]
        return [*stages[:-1], stages[-1]._replace(result=[buffer[: self.nbytes]])]


def _plan_vector(routes: BucketRoutes, nbytes: int, *, has_collective: bool) -> ByteHops | ByteStars:
    if has_collective:
        return ByteStars(routes.packing, routes.node, nbytes)
    return ByteHops(*plan_byte_hops(routes.packing, routes.node, nbytes), nbytes)


def take_maxima(own: Tensor, received: Tensor) -> None:
    """Raise each byte of `own: (n,)` to the largest of its column in `received: (rows, n)`."""
    torch.maximum(own, received.amax(0), out=own)


def _take_union(own: Tensor, received: Tensor) -> None:
    while len(received) > 1:  # torch has no such reduction, and a launch for each of many nodes would be slow
        half = len(received) // 2
        received[:half].bitwise_or_(received[-half:])
        received = received[:-half]
    own.bitwise_or_(received[0])


def _view_spans(buffer: Tensor, transfers: Sequence[Transfer], unit_bytes: int) -> list[tuple[int, Tensor]]:
    return [(neighbor, buffer[start * unit_bytes : stop * unit_bytes]) for neighbor, start, stop in transfers]
