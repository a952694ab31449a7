"""Random-k: k random numbers (Stich, Cordonnier and Jaggi 2018, arXiv:1809.07599).

delta = k / d; multiplied by d / k, C is unbiased with omega = d / k - 1. If nodes share the stream, all choose the same
numbers in a round, and C is linear. Either way a message has 64 bits from which the indices follow.
Each number has probability k / d, on which alone delta and omega depend. With several parts, each has draws of its own,
and delta and omega are those of the part of which the smallest share is sent.
"""

from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from decentral.compression.compressor import Flaws, Source, Space, align
from decentral.compression.in_place import find_round_flaws
from decentral.compression.random_key import RandomKey
from decentral.compression.sparse import Selection, Selector, Sparsifier, build_sparsifier, list_parts
from decentral.config import compression as config
from decentral.primitives.placement import spread, upload
from decentral.primitives.random_words import place_stream
from decentral.primitives.ranges import count_nonfinite
from decentral.primitives.selection import Part, draw_indices


@dataclass(frozen=True)
class RandomK(Selector):
    """Random selector. A message has the stream's 64 bits, even if shared, to refuse messages of other rounds."""

    space: Space
    parts: tuple[Part, ...]  # in order, of the whole vector together
    is_shared: bool = True

    @cached_property
    def count(self) -> int:
        return sum(part.k for part in self.parts)

    @property
    def index_bytes(self) -> int:
        return 8

    @property
    def contraction(self) -> float:
        return self.probability

    @property
    def probability(self) -> float:
        return min(part.k / part.size for part in self.parts)

    @property
    def shared(self) -> bool:
        return self.is_shared

    def divide_by_probabilities(self, values: Tensor) -> Tensor:
        inverses = upload(tuple(1 / (part.k / part.size) for part in self.parts), values.dtype, values.device)
        return values * spread(inverses, tuple(part.k for part in self.parts))

    def _place_stream(self, key: RandomKey, device: torch.device) -> Tensor:
        return place_stream(key.shared_stream if self.is_shared else key.node_stream, device)

    def draw(self, stream: Tensor) -> Tensor:
        """Return the indices that follow from a stream `(1,)`."""
        return draw_indices(stream, self.parts)

    def select(self, source: Source, key: RandomKey) -> Selection:
        indices = self.draw(self._place_stream(key, source.x.device))
        nonfinite = count_nonfinite(source.x)
        values = source.x.index_select(0, indices)
        if source.reference is not None:
            values -= source.reference.index_select(0, indices)
        return Selection(indices, values, nonfinite)

    def write(self, indices: Tensor, key: RandomKey) -> Tensor:
        return self._place_stream(key, indices.device).view(torch.uint8)

    def read(self, packed: Tensor, key: RandomKey) -> tuple[Tensor, Flaws]:
        stream = align(packed).view(torch.int64)
        return self.draw(stream), find_round_flaws(stream, key) if self.is_shared else {}


def build_random_k(space: Space, section: config.RandomK) -> Sparsifier:
    """Build `random-k`."""
    parts = list_parts(space, section)
    return build_sparsifier(space, RandomK(space, parts, section.shared), section, parts)
