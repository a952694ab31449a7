"""Top-k: the k numbers of largest magnitude (Stich, Cordonnier and Jaggi 2018, arXiv:1809.07599). delta = k / d.

`top-k` is exact, with lower indices first among equal magnitudes. `threshold` compares 7 bits of the significand: a
number left out may be up to 1 + 2^-7 times one that is sent. `block-top-k` chooses the `keep` largest of each block.
With several parts, the largest of each are sent, and delta is that of the part of which the smallest share is sent.
"""

from dataclasses import dataclass
from functools import cached_property, lru_cache
from itertools import accumulate, groupby

import torch
from torch import Tensor

from decentral.compression.compressor import Flaws, Source, Space, align
from decentral.compression.random_key import RandomKey
from decentral.compression.sparse import Selection, Selector, Sparsifier, build_sparsifier, list_parts
from decentral.config import compression as config
from decentral.errors import ConfigError
from decentral.primitives.indices import count_index_bytes, pack_indices, unpack_indices
from decentral.primitives.placement import cut, upload
from decentral.primitives.ranges import count_outside
from decentral.primitives.selection import Part, count_selected, select_largest

_COARSE_BITS = {torch.float32: 16, torch.float64: 45}
"""The bits of a significand after its first 7."""


class EliasFanoSelector(Selector):
    """A selector whose indices may lie anywhere in the vector, and are sent in Elias-Fano encoding."""

    space: Space

    @property
    def index_bytes(self) -> int:
        return count_index_bytes(self.count, self.space.size)

    def write(self, indices: Tensor, key: RandomKey) -> Tensor:  # noqa: ARG002
        return pack_indices(indices, self.space.size)

    def read(self, packed: Tensor, key: RandomKey) -> tuple[Tensor, Flaws]:  # noqa: ARG002
        indices, is_wrong = unpack_indices(packed, self.count, self.space.size)
        return indices, {f"indices that are not {self.count} ascending ones below {self.space.size}": is_wrong}


@dataclass(frozen=True)
class TopK(EliasFanoSelector):
    """The numbers of largest magnitude of each part; if `coarse`, only 7 bits of the significand are compared."""

    space: Space
    parts: tuple[Part, ...]  # in order, of the whole vector together
    coarse: bool = False

    @cached_property
    def count(self) -> int:
        return sum(part.k for part in self.parts)

    @property
    def contraction(self) -> float:
        # Each number sent is at least 1 / (1 + 2^-7) times each that is not.
        worth = (1 + 2.0**-7) ** -2 if self.coarse else 1.0
        return min(worth * part.k / (worth * part.k + part.size - part.k) for part in self.parts)

    @cached_property
    def _runs(self) -> list[tuple[Part, int]]:
        """Each run of parts with the same size and k, which one call selects from: its first part and its end."""
        alike = [[*parts] for _, parts in groupby(self.parts, lambda part: (part.size, part.k))]
        return [(parts[0], parts[-1].start + parts[-1].size) for parts in alike]

    def select(self, source: Source, key: RandomKey) -> Selection:  # noqa: ARG002
        ignored_bits = _COARSE_BITS[self.space.dtype] if self.coarse else 0
        found = []
        for (start, size, k), end in self._runs:
            span = slice(start, end)
            reference = None if source.reference is None else cut(source.reference, span)
            indices, values, nonfinite = select_largest(cut(source.x, span), k, size, reference, ignored_bits)
            found.append(Selection(indices.add_(start) if start else indices, values, nonfinite))
        if len(found) == 1:
            return found[0]
        indices, values, counts = map(torch.cat, zip(*found, strict=True))
        return Selection(indices, values, counts.sum(0, keepdim=True))

    def read(self, packed: Tensor, key: RandomKey) -> tuple[Tensor, Flaws]:
        indices, flaws = super().read(packed, key)
        if len(self.parts) == 1:
            return indices, flaws
        ends = upload(tuple(part.start + part.size for part in self.parts), torch.int64, packed.device)
        counts = upload(tuple(accumulate(part.k for part in self.parts)), torch.int64, packed.device)
        wrong = count_outside(torch.searchsorted(indices, ends).sub_(counts), 0, 0)
        return indices, {**flaws, "a tensor with too many or too few indices": wrong}


@dataclass(frozen=True)
class BlockTopK(Selector):
    """The `keep` numbers of largest magnitude of each block; of a shorter last block, the same share, rounded up."""

    space: Space
    block: int
    keep: int

    @cached_property
    def count(self) -> int:
        return count_selected(self.space.size, self.keep, self.block)

    @property
    def _offset_dtype(self) -> torch.dtype:
        """That of an index within its block."""
        return torch.uint8 if self.block <= 256 else torch.int16

    @property
    def index_bytes(self) -> int:
        return self.count * self._offset_dtype.itemsize

    @property
    def contraction(self) -> float:
        return self.keep / self.block

    def select(self, source: Source, key: RandomKey) -> Selection:  # noqa: ARG002
        return Selection(*select_largest(source.x, self.keep, self.block, source.reference))

    def write(self, indices: Tensor, key: RandomKey) -> Tensor:  # noqa: ARG002
        starts = _list_block_starts(self.count, self.block, self.keep, indices.device)
        return (indices - starts).to(self._offset_dtype).view(torch.uint8)

    def read(self, packed: Tensor, key: RandomKey) -> tuple[Tensor, Flaws]:  # noqa: ARG002
        size = self.space.size
        offsets = packed if self.block <= 256 else align(packed).view(torch.int16).int() & 0xFFFF
        indices = _list_block_starts(self.count, self.block, self.keep, packed.device) + offsets
        steps = indices.diff(append=upload((size,), torch.int64, packed.device))
        flaws = {
            f"indices that are not {self.keep} ascending ones in each block": count_outside(steps, 1, size),
            f"an index beyond its block of {self.block}": count_outside(offsets, 0, self.block - 1),
        }
        return indices.clamp_(max=size - 1), flaws


@lru_cache(maxsize=8)
def _list_block_starts(count: int, block: int, keep: int, device: torch.device) -> Tensor:
    """Return the start of the block of each of the `count` numbers that are sent."""
    return torch.arange(count, device=device) // keep * block


def build_top_k(space: Space, section: config.TopK | config.Threshold) -> Sparsifier:
    """Build `top-k` or `threshold`."""
    parts = list_parts(space, section)
    return build_sparsifier(space, TopK(space, parts, coarse=section.name == "threshold"), section, parts)


def build_block_top_k(space: Space, section: config.BlockTopK) -> Sparsifier:
    """Build `block-top-k`."""
    if section.keep > section.block:
        raise ConfigError(
            f"found keep {section.keep} of a block of {section.block}; required: {section.block} at most",
            (*section.path, "keep"),
        )
    return build_sparsifier(space, BlockTopK(space, section.block, section.keep), section)
