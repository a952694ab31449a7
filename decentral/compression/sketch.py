"""A sketch: m signed sums of the numbers, with random signs that all nodes share, so that C is linear.

Number i is added to sum b = i mod m with sign s_i. With n_b numbers in sum b,

    S_b = (1 / n_b) sum over its numbers of s_i x_i;    C(x)_i = s_i S_b

is the orthogonal projection of x onto m random directions, and E C(x)_i = x_i / n_b. So delta = 1 / ceil(d / m);
multiplied by n_b, C is unbiased with omega = ceil(d / m) - 1. It is a count sketch (Charikar, Chen and Farach-Colton
2002) of one row, with numbers assigned to the sums in turn.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.compression.compiled_passes import flip_32_signs, infinity_key, load_difference, update_target
from decentral.compression.compressor import Array, Compressor, Sink, Source
from decentral.compression.message_checks import read_numbers
from decentral.compression.random_k import check_stream
from decentral.compression.random_key import RandomKey, halves, random_bits
from decentral.interface.fused_loops import CHUNK


@dataclass(frozen=True)
class Sketch(Compressor):
    """Sketching compressor. A message has the sums, and the shared stream to refuse messages of other rounds.

    Args:
        sums: m, from 1 to d.
        unbiased: True if C is unbiased; otherwise it is contractive.
    """

    sums: int
    unbiased: bool = False

    @property
    def message_bytes(self) -> int:
        return self.sums * self.space.number_bytes + 8

    @property
    def _max_terms(self) -> int:
        return -(-self.space.size // self.sums)

    @property
    def contraction(self) -> float | None:
        return None if self.unbiased else 1 / self._max_terms

    @property
    def variance(self) -> float | None:
        return self._max_terms - 1 if self.unbiased else None

    @property
    def is_linear(self) -> bool:
        return True

    @property
    def summed_bytes(self) -> int:
        return self.message_bytes - 8

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:  # noqa: ARG002
        sums = out[:-8].view(self.space.number_type)
        stream = halves(key.shared_stream)
        sums[:] = 0
        unsendable = int(_encode_sums(source.x, source.reference, sums, infinity_key(self.space.number_type), *stream))
        if not self.unbiased:
            sums /= -(-(self.space.size - np.arange(self.sums)) // self.sums).astype(self.space.number_type)
        unsendable = unsendable or int(np.count_nonzero(~np.isfinite(sums)))
        out[-8:] = np.array([key.shared_stream], np.uint64).view(np.uint8)
        if not unsendable and source.target.size:
            _decode_sums(sums, source.target, source.step, True, *stream)
        return unsendable

    def _parse(self, message: Array, key: RandomKey) -> Array:
        check_stream(int.from_bytes(message[-8:].tobytes(), "little"), key)
        return read_numbers(message[:-8], self.space, "sums")

    def _decode(self, parts: Array, sink: Sink, key: RandomKey) -> None:
        _decode_sums(parts, *sink, *halves(key.shared_stream))


@jit
def _encode_sums(x: Any, reference: Any, sums: Any, limit: Any, low: Any, high: Any) -> Any:
    u = np.empty(CHUNK, x.dtype)
    unsendable = 0
    word = np.int64(0)  # for a bare 0, `_flip_signs` would be compiled once more
    for first in range(0, x.size, sums.size):
        row = min(sums.size, x.size - first)
        for start in range(0, row, CHUNK):
            size = min(CHUNK, row - start)
            unsendable += load_difference(u[:size], x, reference, first + start, limit)
            word = _flip_signs(u, size, low, high, word)
            for i in range(size):
                sums[np.uintp(start + i)] += u[i]
    return unsendable


@jit
def _decode_sums(sums: Any, target: Any, weight: Any, adding: Any, low: Any, high: Any) -> None:
    u = np.empty(CHUNK, sums.dtype)
    word = np.int64(0)
    for first in range(0, target.size, sums.size):
        row = min(sums.size, target.size - first)
        for start in range(0, row, CHUNK):
            size = min(CHUNK, row - start)
            for i in range(size):
                u[i] = sums[np.uintp(start + i)]
            word = _flip_signs(u, size, low, high, word)
            update_target(target, first + start, weight, u[:size], adding)


@subroutine
def _flip_signs(values: Any, size: Any, low: Any, high: Any, word: Any) -> Any:
    """Flip the signs of the first `size` of `values: (CHUNK,)` by the stream's bits, from its 32-bit number `word` on.

    Returns:
        The index of the stream's next number.
    """
    for begin in range(0, size, 32):
        flip_32_signs(values, begin, random_bits(low, high, np.uint32(word)))
        word += 1
    return word
