"""A fast path of `Exchanges.mix`, for a small vector whose neighbors are all linked by shared memory.

For a few thousand numbers, the bookkeeping of `Exchanges` takes ten times as long as copying and summing them. So all
that is the same in each round is prepared once. Frames and notifications are those of any exchange, so a neighbor need
not take the fast path too.
"""

from collections.abc import Mapping
from time import monotonic
from typing import NamedTuple

import numpy as np
from torch import Tensor

from decentral.interface.peer import order_terms
from decentral.primitives.loops.chunks import are_flat
from decentral.primitives.loops.weighted_sum import prepare_sum
from decentral.runtime.transport.frames import HEADER_BYTES, FrameError, Header, check_header, payload_bytes, signature
from decentral.runtime.transport.links import BrokenLinkError, WrongSizeError
from decentral.runtime.transport.media.shared_memory import SharedLink
from decentral.runtime.transport.neighbors import Neighbors, Operation
from decentral.topology.mixing import Row

SMALL_BYTES = 1 << 19
"""Up to this size, a copy of the vector costs less than moving the model to another frame."""


class _Edge(NamedTuple):
    neighbor: int
    link: SharedLink
    sends: bool  # whether the node sends to this neighbor
    term: int | None  # the index of the neighbor's vector in the sum; None if the node receives nothing from it


class SmallVectorMix:
    """The gossip step of one vector `x: (d,)` with one row of the mixing matrix; not for runs with `survive`."""

    def __init__(self, x: Tensor, row: Row, neighbors: Neighbors, links: Mapping[int, SharedLink]) -> None:
        self._neighbors = neighbors
        self._run = neighbors.run
        self._pool = next(iter(links.values())).frame_pool
        self._payload = x.numpy().data.cast("B")
        self._signature = signature((x,))
        self._payload_bytes = payload_bytes((x,))
        self._size = HEADER_BYTES + self._payload_bytes
        self.bytes_sent = len(row.to) * self._size
        self._allowed_s = self._run.allowed_s(len(links) * self._size)
        nodes, weights = order_terms(*row.weights.items())
        self._sum = prepare_sum(x, weights)
        self._addresses = np.zeros(len(nodes), np.uintp)  # of the vectors to sum, filled in each round
        self._own_term = nodes.index(row.node)
        self._edges = [_Edge(j, links[j], j in row.to, nodes.index(j) if j in nodes else None) for j in sorted(links)]

    @staticmethod
    def build(x: Tensor, row: Row, neighbors: Neighbors) -> "SmallVectorMix | None":
        """Prepare the step; return None if the fast path does not apply to this vector, these links or this run."""
        links: dict[int, SharedLink] = {}
        for neighbor in {*row.to, *row.sources}:
            link = neighbors.links.get(neighbor)
            if not isinstance(link, SharedLink):
                return None
            links[neighbor] = link
        is_small = x.dim() == 1 and 0 < x.nbytes <= SMALL_BYTES and are_flat(x)
        if not is_small or not links or neighbors.run.survive:
            return None
        return SmallVectorMix(x, row, neighbors, links)

    def run(self, sequence: int) -> None:
        """Exchange the vector and replace it by the weighted sum; `sequence` is the exchange's number in the round.

        Raises:
            LostNeighborError: a neighbor is gone, did not answer in time, or sent another message.
        """
        run = self._run
        size = self._size
        addresses = self._addresses
        began = monotonic()
        fields = self._neighbors.round, sequence, self._signature, self._payload_bytes  # the same in all headers
        outgoing = self._pool.take_slot(size)
        received = []
        outgoing.write(Header(run.digest, run.epoch, run.node, *fields), self._payload)
        addresses[self._own_term] = outgoing.address + HEADER_BYTES
        try:
            for neighbor, link, sends, _ in self._edges:  # noqa: B007  it is named in errors
                link.announce(outgoing if sends else None)
            for neighbor, link, _, term in self._edges:
                slot, reader = link.receive_slot(began + self._allowed_s)
                received_bytes = 0 if slot is None else slot.size
                expected_bytes = 0 if term is None else size
                if received_bytes != expected_bytes:
                    raise WrongSizeError(received_bytes, expected_bytes)
                if slot is not None:
                    check_header(slot.read_header(), Header(run.digest, run.epoch, neighbor, *fields))
                    addresses[term] = slot.address + HEADER_BYTES
                    received.append((slot, reader))
        except (FrameError, WrongSizeError) as error:
            self._neighbors.refuse({neighbor: str(error)})
        except BrokenLinkError as error:
            self._neighbors.lose(neighbor, str(error), Operation("Mix", began, size))
        self._sum(addresses)
        for slot, reader in received:
            slot.flags[reader] = 1  # tells the neighbor that this node has read its slot
        outgoing.taken = False
