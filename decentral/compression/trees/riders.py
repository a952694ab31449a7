"""Vectors of bytes that travel within the messages of an average, and so take no exchange of their own.

A short message costs its latency and a few hundred bytes of headers. So a rider fills blocks beside those of the
parameters. Where a node adds its children's blocks, it combines their bytes by the rider's rule instead.
"""

from collections.abc import Sequence
from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from decentral.compression.trees.routes import BucketRoutes
from decentral.compression.trees.stars import Combine


class Riders:
    """The riders of a bucket's routes.

    Args:
        rules: by which each of them is combined.
    """

    def __init__(self, routes: BucketRoutes, rules: Sequence[Combine], device: torch.device) -> None:
        self._block_bytes = routes.block_bytes
        self._sizes = [blocks * routes.block_bytes for blocks in routes.rider_blocks]
        by_hop = [[each for chunk in hop.sums for each in routes.list_rider_runs(chunk)] for hop in routes.hops]
        self._sums = [[(rules[rider], run) for rider, run in runs if run.children] for runs in by_hop]
        firsts = [*accumulate(routes.rider_blocks, initial=0)]
        places = np.empty(firsts[-1], np.int64)  # of the riders' blocks in the node's message
        for rider, run in (each for runs in by_hop for each in runs):
            places[firsts[rider] + run.first :][: run.blocks] = np.arange(run.message, run.message + run.blocks)
        self._places = torch.from_numpy(places).to(device, non_blocking=True)

    def allocate(self) -> tuple[Tensor, Sequence[Tensor]]:
        """Return new blocks of zeros for all riders, and a view of each rider's bytes, filled up to whole blocks."""
        blocks = self._places.new_zeros((len(self._places), self._block_bytes), dtype=torch.uint8)
        return blocks, blocks.view(-1).split_with_sizes(self._sizes)

    def write(self, blocks: Tensor, messages: Tensor) -> None:
        """Put the node's riders into its messages, before the first hop."""
        messages.view(-1, self._block_bytes).index_copy_(0, self._places, blocks)

    def combine(self, messages: Tensor, hop: int) -> None:
        """Take in the riders of the children whose blocks the node adds in a hop."""
        unit = self._block_bytes
        for combine_, run in self._sums[hop]:
            own = messages.narrow(0, run.message * unit, run.blocks * unit)
            received = messages[run.inbox * unit :].as_strided((run.children, len(own)), (run.stride * unit, 1))
            combine_(own, received)

    def read(self, blocks: Tensor, messages: Tensor) -> None:
        """Replace the node's riders by those of the roots, after the last hop."""
        torch.index_select(messages.view(-1, self._block_bytes), 0, self._places, out=blocks)
