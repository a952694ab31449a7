"""Selects the numbers of a pruned model: the weights in its mask, and all parameters that are not pruned."""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch

from decentral.compression.compressor import Source, Space
from decentral.compression.random_key import RandomKey
from decentral.compression.top_k import EliasFanoSelector
from decentral.compression.top_k_selection import Selection
from decentral.interface.peer import split_vector
from decentral.nn.dynamic_pruning import DynamicPruning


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
        values = source.x - source.reference if source.reference.size else source.x
        x = torch.from_numpy(values)
        kept = torch.ones_like(x, dtype=torch.bool)
        weights = split_vector(x, self.space.layout)
        parts = split_vector(kept, self.space.layout)
        for name, mask in self.pruning.compute_masks(weights, self.pruning.amount).items():
            parts[name].copy_(mask)
        indices = np.flatnonzero(kept.numpy()).astype(np.uint32)
        return Selection(indices, values[indices], int(np.count_nonzero(~np.isfinite(values))))
