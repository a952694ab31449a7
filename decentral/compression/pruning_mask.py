"""Selects the numbers of a pruned model: the weights in its mask, and all parameters that are not pruned."""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch

from decentral.compression.compressor import Array, Source, Space
from decentral.compression.index_encoding import EliasFanoEncoding
from decentral.compression.random_key import RandomKey
from decentral.compression.sparse import Selector
from decentral.compression.top_k_selection import Selection
from decentral.nn.dynamic_pruning import DynamicPruning


@dataclass(frozen=True)
class PruningMask(Selector):
    """The numbers that `pruning.deploy` keeps: as many in each vector."""

    space: Space
    pruning: DynamicPruning

    @cached_property
    def count(self) -> int:
        shapes = {block.name: torch.empty(block.shape, device="meta") for block in self.space.layout}
        return self.space.size - self.pruning.count_pruned(shapes)

    @cached_property
    def _format(self) -> EliasFanoEncoding:
        return EliasFanoEncoding(self.space.size, self.count)

    @property
    def index_bytes(self) -> int:
        return self._format.bytes

    @property
    def contraction(self) -> float:
        return 0.0  # a small tensor may be pruned whole

    def select(self, source: Source, key: RandomKey) -> Selection:  # noqa: ARG002
        values = source.x - source.reference if source.reference.size else source.x
        x, blocks = torch.from_numpy(values), {block.name: block for block in self.space.layout}
        weights, kept = {name: block.of(x) for name, block in blocks.items()}, torch.ones_like(x, dtype=torch.bool)
        for name, mask in self.pruning.compute_masks(weights, self.pruning.amount).items():
            blocks[name].of(kept).copy_(mask)
        indices = np.flatnonzero(kept.numpy()).astype(np.uint32)
        return Selection(indices, values[indices], int(np.count_nonzero(~np.isfinite(values))))

    def write(self, indices: Array, out: Array, key: RandomKey) -> None:  # noqa: ARG002
        self._format.write(indices, out)

    def read(self, message: Array, key: RandomKey) -> Array:  # noqa: ARG002
        return self._format.read(message)
