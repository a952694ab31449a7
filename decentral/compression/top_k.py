"""Top-k: the k numbers of largest magnitude (Stich, Cordonnier and Jaggi 2018, arXiv:1809.07599). delta = k / d.

`top-k` is exact, with lower indices first among equal magnitudes. `threshold` compares 7 bits of the significand: a
number left out may be up to 1 + 2^-7 times one that is sent. `block-top-k` chooses the `keep` largest of each block.
With several parts, the largest of each are sent, and delta is that of the part of which the smallest share is sent.
"""

from dataclasses import dataclass
from functools import cached_property
from math import ceil
from typing import Any

import numpy as np

from decentral.compiled import jit
from decentral.compression.compiled_passes import infinity_key, load_difference
from decentral.compression.compressor import Array, MalformedMessageError, Source, Space
from decentral.compression.gpu_dispatch import GPUKernels
from decentral.compression.index_encoding import EliasFanoEncoding
from decentral.compression.random_key import RandomKey
from decentral.compression.sparse import Part, Selector
from decentral.compression.top_k_selection import Selection, select_largest
from decentral.interface.fused_loops import view_as_bits


class EliasFanoSelector(Selector):
    """A selector whose indices may lie anywhere in the vector, and are sent in Elias-Fano encoding."""

    space: Space

    @cached_property
    def _format(self) -> EliasFanoEncoding:
        return EliasFanoEncoding(self.space.size, self.count)

    @property
    def index_bytes(self) -> int:
        return self._format.bytes

    def write(self, indices: Array, out: Array, key: RandomKey) -> None:  # noqa: ARG002
        self._format.write(indices, out)

    def read(self, message: Array, key: RandomKey) -> Array:  # noqa: ARG002
        return self._format.read(message)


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
    def _mask(self) -> Array:
        bits = 8 * self.space.number_bytes - 1
        low = 0 if not self.coarse else 45 if self.space.number_type is np.float64 else 16
        return np.array([(1 << bits) - (1 << low)], self.space.unsigned_type)

    @property
    def has_kernels(self) -> bool:
        return True

    def load_kernels(self, values: GPUKernels, value_bytes: int) -> GPUKernels:
        from decentral.compression.kernels.sparse import SparseKernels

        return SparseKernels(self.space.size, self.parts, int(self._mask[0]), values, value_bytes, self._format.width)

    def select(self, source: Source, key: RandomKey) -> Selection:  # noqa: ARG002
        found = [select_largest(_cut(source, part), part.k, self._mask) for part in self.parts]
        if len(found) == 1:
            return found[0]
        indices = [selection.indices + np.uint32(part.start) for selection, part in zip(found, self.parts, strict=True)]
        values = np.concatenate([selection.values for selection in found])
        return Selection(np.concatenate(indices), values, sum(selection.unsendable for selection in found))

    def read(self, message: Array, key: RandomKey) -> Array:
        indices = super().read(message, key)
        if len(self.parts) == 1:
            return indices
        ends = np.cumsum([part.k for part in self.parts])
        found = np.searchsorted(indices, [part.start + part.size for part in self.parts])
        if (found != ends).any():
            wrong = int((found != ends).argmax())
            raise MalformedMessageError(f"did not find exactly {self.parts[wrong].k} indices in tensor {wrong}")
        return indices


def _cut(source: Source, part: Part) -> Source:
    end = part.start + part.size
    return source._replace(x=source.x[part.start : end], reference=source.reference[part.start : end])


@dataclass(frozen=True)
class BlockTopK(Selector):
    """The `keep` numbers of largest magnitude of each block; of a shorter last block, the same share, rounded up."""

    space: Space
    block: int
    keep: int

    @property
    def _whole_blocks(self) -> int:
        return self.space.size // self.block

    @property
    def _last_block_count(self) -> int:
        """Numbers sent of a shorter last block."""
        return ceil(self.space.size % self.block * self.keep / self.block)

    @property
    def count(self) -> int:
        return self._whole_blocks * self.keep + self._last_block_count

    @property
    def _index_type(self) -> Any:
        return np.uint8 if self.block <= 256 else np.uint16

    @property
    def _bytes_per_index(self) -> int:
        return 1 if self.block <= 256 else 2

    @property
    def index_bytes(self) -> int:
        return self.count * self._bytes_per_index

    @property
    def contraction(self) -> float:
        return self.keep / self.block

    def select(self, source: Source, key: RandomKey) -> Selection:  # noqa: ARG002
        selection = Selection(np.empty(self.count, np.uint32), np.empty(self.count, self.space.number_type), 0)
        unsendable = _select(
            source.x, source.reference, self.block, self.keep, *selection[:2], infinity_key(self.space.number_type)
        )
        return selection._replace(unsendable=int(unsendable))

    def _block_starts(self) -> Array:
        """Return the start of the block of each number sent."""
        return (np.arange(self.count) // self.keep * self.block).astype(np.uint32)

    def write(self, indices: Array, out: Array, key: RandomKey) -> None:  # noqa: ARG002
        out[:] = (indices - self._block_starts()).astype(self._index_type).view(np.uint8)

    def read(self, message: Array, key: RandomKey) -> Array:  # noqa: ARG002
        offsets = np.frombuffer(message.tobytes(), self._index_type)
        indices = self._block_starts() + offsets
        ascending = (np.diff(indices.astype(np.int64)) > 0).all()
        if (offsets >= self.block).any() or indices[-1] >= self.space.size or not ascending:
            raise MalformedMessageError(
                f"found indices that are not {self.keep} ascending ones in each block of {self.block}"
            )
        return indices


@jit
def _select(x: Any, reference: Any, block: Any, keep: Any, indices: Any, values: Any, limit: Any) -> Any:
    u = np.empty(block, x.dtype)
    keys = np.empty(block, limit.dtype)
    one = limit.dtype.type(1)
    unsendable = 0
    sent = 0
    for start in range(0, x.size, block):
        size = min(block, x.size - start)
        unsendable += load_difference(u[:size], x, reference, start, limit)
        for i in range(size):  # above 0, which marks chosen numbers
            keys[i] = view_as_bits(abs(u[i])) + one
        count = min(keep, indices.size - sent)
        for n in range(count):
            top = one
            best = 0
            for i in range(size):
                top = max(top, keys[i])
            while keys[best] != top:
                best += 1
            keys[best] = 0
            place = sent + n
            while place > sent and indices[place - 1] > start + best:
                indices[place], values[place] = indices[place - 1], values[place - 1]
                place -= 1
            indices[place], values[place] = start + best, u[best]
        sent += count
    return unsendable
