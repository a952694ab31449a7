"""Selects the numbers of a pruned model: the weights in its mask, and all parameters that are not pruned."""

from dataclasses import dataclass
from functools import cached_property

import torch

from decentral.compression.compressor import Source, Space
from decentral.compression.random_key import RandomKey
from decentral.compression.sparse import Selection
from decentral.compression.top_k import EliasFanoSelector
from decentral.interface.peer import split_vector
from decentral.nn.dynamic_pruning import DynamicPruning
from decentral.primitives.ranges import count_nonfinite
from decentral.primitives.selection import find_set


@dataclass(frozen=True)
class PruningMask(EliasFanoSelector):
    """The numbers that `pruning.deploy` keeps: as many in each vector."""

    space: Space
    pruning: DynamicPruning

    @cached_property
    def count(self) -> int:
        shapes = {block.name: torch.empty(block.shape, device="meta") for block in self.space.layout}
        return self.space.size - self.pruning.count_pruned(shapes)

    @property
    def contraction(self) -> float:
        return 0.0  # a small tensor may be pruned whole

    def select(self, source: Source, key: RandomKey) -> Selection:  # noqa: ARG002
        values = source.load()
        kept = torch.ones_like(values, dtype=torch.bool)
        weights = split_vector(values, self.space.layout)
        parts = split_vector(kept, self.space.layout)
        for name, mask in self.pruning.compute_masks(weights, self.pruning.amount).items():
            parts[name].copy_(mask)
        indices = find_set(kept, self.count)
        return Selection(indices, values[indices], count_nonfinite(values))
