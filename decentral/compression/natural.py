"""Natural compression (Horvath et al. 2019, arXiv:1905.10988): random, unbiased rounding to powers of two.

|x| in [2^e, 2^(e+1)) becomes 2^(e+1) with probability |x| / 2^e - 1, else 2^e. A message has the sign and the exponent,
9 bits of float32 (17 of float64). omega = 1/8, so C is also contractive.
A random number is added to the bits of the significand, and a carry rounds up. Subnormal numbers thus become zero or
the smallest normal number, also unbiased. Numbers whose next power of two would overflow are rounded down.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from decentral.compiled import jit, subroutine
from decentral.compression.compiled_passes import (
    add_to_target,
    apply_signs,
    infinity_key,
    load_difference,
    pack_signs,
    update_target,
)
from decentral.compression.compressor import Array, Compressor, MalformedMessageError, Sink, Source
from decentral.compression.message_checks import read_words
from decentral.compression.random_key import RandomKey, halves, random_bits
from decentral.interface.fused_loops import CHUNK, view_as_bits, view_as_float


class Parts(NamedTuple):
    exponents: Array  # (d,)
    words: Array  # (ceil(d / 64),) sign bits


@dataclass(frozen=True)
class Natural(Compressor):
    """Natural compressor. A message has the exponents, biased as in the vector's dtype, and then the sign bits."""

    @property
    def _exponent_type(self) -> Any:
        return np.uint16 if self.space.number_type is np.float64 else np.uint8

    @property
    def _bit_bytes(self) -> int:
        return -(-self.space.size // 8)

    @property
    def message_bytes(self) -> int:
        return self.space.size * self.space.number_bytes // 4 + self._bit_bytes

    @property
    def variance(self) -> float:
        return 1 / 8

    @property
    def contraction(self) -> float:
        return 7 / 8

    def _encode(self, source: Source, out: Array, key: RandomKey, memory: Tensor | None) -> int:  # noqa: ARG002
        words = np.empty(-(-self.space.size // 64), np.uint64)
        exponents = out[: -self._bit_bytes].view(self._exponent_type)
        unsendable = _encode(*source, exponents, words, infinity_key(self.space.number_type), *halves(key.node_stream))
        out[-self._bit_bytes :] = words.view(np.uint8)[: self._bit_bytes]
        return int(unsendable)

    def _parse(self, message: Array, key: RandomKey) -> Parts:  # noqa: ARG002
        exponents = message[: -self._bit_bytes].view(self._exponent_type)
        words = read_words(message[-self._bit_bytes :], self.space.size, "sign")
        limit = 255 if self.space.number_type is np.float32 else 2047
        if exponents.max() >= limit:
            raise MalformedMessageError(f"found the exponent {exponents.max()}; required: below {limit}")
        return Parts(exponents, words)

    def _decode(self, parts: Parts, sink: Sink, key: RandomKey) -> None:  # noqa: ARG002
        values = np.empty(CHUNK, self.space.number_type)
        _decode(*parts, infinity_key(self.space.number_type), values, *sink)


@jit
def _encode(
    x: Any, reference: Any, target: Any, step: Any, exponents: Any, words: Any, limit: Any, low: Any, high: Any
) -> Any:
    u = np.empty(CHUNK, x.dtype)
    number = limit.dtype.type
    mantissa = number(52 if u.itemsize == 8 else 23)
    topmost = (limit[0] >> mantissa) - number(1)
    unsendable = 0
    for start in range(0, x.size, CHUNK):
        chunk = u[: x.size - start]
        unsendable += load_difference(chunk, x, reference, start, limit)
        for i in range(chunk.size):
            # as many random bits as the significand's 23; in float64 only the upper 32 of 52
            noise = number(random_bits(low, high, np.uint32(start + i)))
            added = noise << number(20) if u.itemsize == 8 else noise >> number(9)
            carried = number(view_as_bits(abs(chunk[i])) + added)
            exponents[np.uintp(start + i)] = min(number(carried >> mantissa), number(topmost))
        pack_signs(words, start, u, chunk.size)
        if target.size:
            _decode_values(exponents, words, limit, start, u, chunk.size)
            add_to_target(target, start, step, chunk)
    return unsendable


@jit
def _decode(exponents: Any, words: Any, like: Any, values: Any, target: Any, weight: Any, adding: Any) -> None:
    for start in range(0, target.size, CHUNK):
        size = min(CHUNK, target.size - start)
        _decode_values(exponents, words, like, start, values, size)
        update_target(target, start, weight, values[:size], adding)


@subroutine
def _decode_values(exponents: Any, words: Any, like: Any, start: Any, values: Any, size: Any) -> None:
    """Decode `size` numbers, from `start` on, into `values: (CHUNK,)`; `like` has the unsigned dtype of their width."""
    number = like.dtype.type
    mantissa = number(52 if like.itemsize == 8 else 23)
    for i in range(size):
        values[i] = view_as_float(number(number(exponents[np.uintp(start + i)]) << mantissa))
    apply_signs(words, start, values, size)
