"""The gossip step of a small vector on one host, with everything prepared that is the same in each round.

For a few thousand numbers, the bookkeeping of `Exchanges` takes ten times as long as copying and summing them. The
frames and notifications are those of any exchange, so neighbors need not take the same way.
"""

from collections.abc import Mapping
from time import monotonic

import numpy as np
from torch import Tensor

from decentral.interface.fused import is_fusible, prepare_sum
from decentral.interface.peer import order_terms
from decentral.runtime.transport.frames import HEADER_BYTES, FrameError, Header, check_header, payload_bytes, signature
from decentral.runtime.transport.links import BrokenLinkError, WrongSizeError
from decentral.runtime.transport.media.shared_memory import SharedLink
from decentral.runtime.transport.neighbors import Neighbors, Operation
from decentral.topology.mixing import Row

SMALL_BYTES = 1 << 19
"""Up to this size, a copy of the vector costs less than moving the model to another frame."""


class SmallVectorMix:
    """The gossip step of one vector `x: (d,)` with one row, in a run that ends with the first failure."""

    def __init__(self, x: Tensor, row: Row, neighbors: Neighbors, links: Mapping[int, SharedLink]) -> None:
        self._neighbors = neighbors
        self._run = neighbors.run
        self._pool = next(iter(links.values())).frame_pool
        self._payload = x.numpy().data.cast("B")
        self._kind = (signature((x,)), payload_bytes((x,)))
        self._size = HEADER_BYTES + self._kind[1]
        self.bytes_sent = len(row.to) * self._size
        self._allowed_s = self._run.allowed_s(len(links) * self._size)
        nodes, weights = order_terms(*row.weights.items())
        self._sum = prepare_sum(x, weights)
        self._addresses = np.zeros(len(nodes), np.uintp)
        self._own_term = nodes.index(row.node)
        # By neighbor: its link, whether the node sends to it, and the place of its term in the sum, if it has one.
        self._edges = [(j, links[j], j in row.to, nodes.index(j) if j in nodes else None) for j in sorted(links)]

    @staticmethod
    def build(x: Tensor, row: Row, neighbors: Neighbors) -> "SmallVectorMix | None":
        """Prepare the step; return None if it needs more than this class does."""
        others = {*row.to, *row.sources}
        links = {j: link for j in others if isinstance(link := neighbors.links.get(j), SharedLink)}
        is_small = x.dim() == 1 and 0 < x.nbytes <= SMALL_BYTES and is_fusible([x])
        if not is_small or not links or len(links) < len(others) or neighbors.run.survive:
            return None
        return SmallVectorMix(x, row, neighbors, links)

    def run(self, sequence: int) -> None:
        """Exchange the vector as the round's exchange of this number, and replace it by the weighted sum.

        Raises:
            LostNeighborError: a neighbor is gone, did not answer in time, or sent another message.
        """
        run = self._run
        size = self._size
        addresses = self._addresses
        began = monotonic()
        fields = self._neighbors.round, sequence, *self._kind
        own = self._pool.take_slot(size)
        received = []
        own.write(Header(run.digest, run.epoch, run.node, *fields), self._payload)
        addresses[self._own_term] = own.address + HEADER_BYTES
        try:
            for neighbor, link, sends, _ in self._edges:  # noqa: B007  it is named in errors
                link.announce(own if sends else None)
            for neighbor, link, _, term in self._edges:
                slot, reader = link.receive_slot(began + self._allowed_s)
                if (found := 0 if slot is None else slot.size) != (due := 0 if term is None else size):
                    raise WrongSizeError(found, due)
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
            slot.flags[reader] = 1
        own.taken = False
