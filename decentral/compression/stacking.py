"""One compressor for the vectors of many nodes, which lie one after the other, for the search of the consensus step.

Its vectors are so short that a call of torch takes longer than its arithmetic.
"""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from decentral.compression.casting import Cast
from decentral.compression.compressor import Compressor, Space
from decentral.compression.low_rank import LowRank
from decentral.compression.natural import Natural
from decentral.compression.quantized import Quantized
from decentral.compression.random_k import RandomK
from decentral.compression.sparse import Selector, Sparsifier
from decentral.compression.top_k import BlockTopK, TopK
from decentral.primitives.selection import draw_indices


@dataclass(frozen=True)
class _SharedDraws(RandomK):
    """Chooses the same numbers from each node's vector."""

    nodes: int = 1

    def draw(self, stream: Tensor) -> Tensor:
        starts = torch.arange(0, self.space.size, self.space.size // self.nodes, device=stream.device)
        return (starts.unsqueeze(1) + draw_indices(stream, self.parts[: len(self.parts) // self.nodes])).view(-1)


def stack_compressor(compressor: Compressor, nodes: int) -> Compressor | None:
    """Return a compressor that does to each node's vector what this one does; None if there is no such."""
    size = compressor.space.size
    layout = [
        block._replace(start=block.start + size * node) for node in range(nodes) for block in compressor.space.layout
    ]
    space = Space(nodes * size, compressor.space.dtype, tuple(layout))
    if isinstance(compressor, Cast | Natural | LowRank):
        return replace(compressor, space=space)
    if isinstance(compressor, Quantized):
        return replace(compressor, space=space, blocks=compressor.block_lengths * nodes)
    if isinstance(compressor, Sparsifier):
        selector = _stack_selector(compressor.selector, space, nodes)
        values = stack_compressor(compressor.values, nodes)
        if selector is not None and values is not None:
            return replace(compressor, space=space, selector=selector, values=values)
    return None


def _stack_selector(selector: Selector, space: Space, nodes: int) -> Selector | None:
    size = space.size // nodes
    if isinstance(selector, BlockTopK) and size % selector.block == 0:
        return replace(selector, space=space)
    if not isinstance(selector, TopK | RandomK):
        return None
    parts = tuple(part._replace(start=part.start + size * node) for node in range(nodes) for part in selector.parts)
    if selector.shared:
        return _SharedDraws(space, parts, nodes=nodes)
    return replace(selector, space=space, parts=parts)
