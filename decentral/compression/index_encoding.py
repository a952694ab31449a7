"""Elias-Fano encoding of ascending indices (Elias 1974, Fano 1971): 9.4 bits each for 1 % of the numbers, not 32.

A table of k entries holds the `width` low bytes of each index. The rest of index i, h_i, sets bit h_i + i in a bitmap
of k + 1 + floor(d / 256^width) bits. The size is known before the run, and reading detects invalid indices.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from decentral.compiled import jit
from decentral.compression.compiled_passes import trailing_zeros
from decentral.compression.compressor import Array, MalformedMessageError


@dataclass(frozen=True)
class EliasFanoEncoding:
    """The encoding of k ascending indices below d, with the width that needs fewer bytes."""

    size: int  # d
    count: int  # k

    @cached_property
    def width(self) -> int:
        """Low bytes in the table for each index."""
        return min((1, 2), key=self._count_bytes)

    @property
    def bytes(self) -> int:
        return self._count_bytes(self.width)

    def _count_bytes(self, width: int) -> int:
        return width * self.count + (self._count_bits(width) + 7) // 8

    def _count_bits(self, width: int) -> int:
        return self.count + (self.size >> (8 * width)) + 1

    def write(self, indices: Array, out: Array) -> None:
        """Write `indices: (k,)` uint32, ascending, into `out: (bytes,)`."""
        words = np.zeros(-(-self._count_bits(self.width) // 64), np.uint64)
        lows = np.empty(self.count, np.uint16)
        _write(indices, lows, words, np.uint32(8 * self.width))
        split = self.width * self.count
        out[:split] = lows.astype(np.uint8) if self.width == 1 else lows.view(np.uint8)
        out[split:] = words.view(np.uint8)[: len(out) - split]

    def read(self, message: Array) -> Array:
        """Return the indices `(k,)` uint32 of a message `(bytes,)`: strictly ascending, all below d.

        Raises:
            MalformedMessageError: the message has no such indices.
        """
        split = self.width * self.count
        lows = np.frombuffer(message[:split].tobytes(), np.uint8 if self.width == 1 else np.uint16).astype(np.uint16)
        words = np.zeros(-(-self._count_bits(self.width) // 64), np.uint64)
        words.view(np.uint8)[: len(message) - split] = message[split:]
        indices = np.empty(self.count, np.uint32)
        if not _read(indices, lows, words, np.uint32(8 * self.width), self.size):
            raise MalformedMessageError(f"found indices that are not {self.count} ascending ones below {self.size}")
        return indices


@jit
def _write(indices: Any, lows: Any, words: Any, shift: Any) -> None:
    for i in range(indices.size):
        lows[i] = indices[i] & ((np.uint32(1) << shift) - np.uint32(1))
        place = np.int64(indices[i] >> shift) + i
        words[place >> 6] |= np.uint64(1) << np.uint64(place & 63)


@jit
def _read(indices: Any, lows: Any, words: Any, shift: Any, size: Any) -> Any:
    found = 0
    last = np.int64(-1)
    for number in range(words.size):
        word = words[number]
        while word:
            if found == indices.size:
                return False
            high = np.int64(64 * number) + trailing_zeros(word) - found
            index = (high << np.int64(shift)) + np.int64(lows[found])
            if index <= last or index >= size:
                return False
            indices[found] = index
            last = index
            found = found + 1
            word &= word - np.uint64(1)
    return found == indices.size
